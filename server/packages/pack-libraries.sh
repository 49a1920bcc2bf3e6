#!/usr/bin/env bash
# Makes the packages for the languages' registries: the five libraries, and the binaries for their tests.
#
#   pack-libraries.sh DIST FOLDER...    each FOLDER is named amd64 or arm64, and has those binaries
set -euo pipefail
dist="$(realpath "$1")"
mapfile -t folders < <(realpath "${@:2}")
cd "$(dirname "$0")/../.."
source .ci/lib.sh

version="$(workspace_version)"
tools="$(publishing_tools)"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
stage="$work/source"
server/packages/stage.py "$stage"
licences=("$PWD/LICENSE" "$PWD/server/packages/NOTICES.txt")

# Makes the wheel and the npm package of one architecture, and collects the contents of its jar.
pack_binaries() {
  local folder="$1" package="$work/${1##*/}" machine cpu classifier
  case "${folder##*/}" in
    amd64) machine=x86_64 cpu=x64 classifier=linux-x86_64 ;;
    arm64) machine=aarch64 cpu=arm64 classifier=linux-aarch_64 ;;
    *) die "expected a folder named amd64 or arm64, got $folder" ;;
  esac
  cp --recursive "$stage/server/packages/binaries" "$package"
  cp "${licences[@]}" "$package"
  install -D --target-directory="$package/bin" "$folder/tenured" "$folder/tenure"

  # Static binaries run with every C library.
  VERSION="$version" "$tools/python" -m build --no-isolation --quiet --wheel "$package" > /dev/null
  "$tools/wheel" tags --remove --python-tag py3 \
    --platform-tag "manylinux_2_17_$machine.musllinux_1_1_$machine" "$package"/dist/*.whl > /dev/null
  mv "$package"/dist/*.whl "$dist"

  (cd "$package" && npm pkg set "name=tenure-server-linux-$cpu" "version=$version" 'os[]=linux' "cpu[]=$cpu" \
    bin.tenured=bin/tenured bin.tenure=bin/tenure)
  npm pack --loglevel error --pack-destination "$dist" "$package" > /dev/null

  install -D --target-directory="$work/jars/$classifier/META-INF/tenure/$classifier" "$folder/tenured"
  cp "${licences[@]}" "$work/jars/$classifier/META-INF"
}

pack_node() {
  "$stage/clients/node/package" "$dist" > /dev/null

  # npm installs only the optional dependency that fits the machine, so this needs no install script.
  cd "$stage/server/packages/binaries"
  cp "${licences[0]}" .
  npm pkg set "version=$version" "optionalDependencies.tenure-server-linux-"{x64,arm64}"=$version"
  npm pack --loglevel error --pack-destination "$dist" > /dev/null
}

pack_python() {
  "$tools/python" -m build --no-isolation --quiet --outdir "$dist" "$stage/clients/python" > /dev/null
}

# In the form of a module proxy, which `GOPROXY=file://...` reads.
pack_go() {
  local module folder
  module="$(sed -n 's/^module //p' clients/go/go.mod)"
  folder="$work/go/$(sed -E 's/[A-Z]/!\l&/g' <<< "$module")/@v"
  mkdir -p "$folder"
  cp clients/go/go.mod "$folder/v$version.mod"
  echo "v$version" > "$folder/list"
  printf '{"Version":"v%s"}\n' "$version" > "$folder/v$version.info"

  # The public proxies add the repository's licence too.
  cp --recursive "$stage/clients/go" "$work/module"
  cp LICENSE "$work/module"
  server/packages/zip.py "$work/module" "$module@v$version" "$folder/v$version.zip"
  tar --create --gzip --directory="$work/go" --file="$dist/tenure-$version-go-module.tar.gz" .
}

# In the form of a Maven repository, and as separate files for a class path.
pack_java() {
  mvn --batch-mode --quiet --file "$stage/clients/java" -Ppublish -Dmaven.test.skip=true -Dmaven.install.skip=true \
    -Dbinaries="$work/jars" -DaltDeploymentRepository="folder::file://$work/maven" deploy >&2
  find "$work/maven" -name 'maven-metadata.xml*' -delete

  (cd "$work/maven" && tar --create --gzip --owner=0 --group=0 --file="$dist/tenure-$version-maven.tar.gz" -- *)
  find "$work/maven" \( -name '*.jar' -o -name '*.pom' \) ! -name '*-sources.jar' ! -name '*-javadoc.jar' \
    -exec cp --target-directory="$dist" {} +
}

# `publish --dry-run` also compiles them.
pack_rust() {
  cd "$stage"
  cargo metadata --no-deps --format-version 1 | jq '.packages[] | select(.publish != []) | "--package=" + .name' |
    xargs cargo package --quiet --no-verify --target-dir "$work/rust"
  cp "$work"/rust/package/*.crate "$dist"
}

for folder in "${folders[@]}"; do pack_binaries "$folder"; done
for language in node python go java rust; do
  echo "${0##*/}: $language" >&2
  ("pack_$language")
done
