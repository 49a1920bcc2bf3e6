#!/usr/bin/env python3
"""Follows the section on testing in the READMEs for Python, Node and Java, word for word.

    test-servers.py DIST

Each language gets an empty folder with only `dist` in it, and a PATH without `cargo` and `tenured`. The
section's test takes a lock, and loses it in an outage. The test frameworks come from their registries.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_S = 900

#: The project into which the Java README's fragments go.
POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>application</groupId><artifactId>application</artifactId><version>1</version>
  <properties><maven.compiler.release>25</maven.compiler.release></properties>
  <dependencies>
    {dependencies}
    <dependency>
      <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><version>6.1.3</version>
    </dependency>
  </dependencies>
  <build><plugins>
    <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version></plugin>
    <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
    <plugin><artifactId>maven-surefire-plugin</artifactId><version>3.7.0</version></plugin>
  </plugins></build>
</project>
"""
JAVA_TEST = """import static org.junit.jupiter.api.Assertions.*;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import org.example.tenure.*;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
class ReportTest {{
{body}
}}
"""


def first_blocks(library: str) -> dict[str, str]:
    """Return the section's first block in each language."""
    page = (ROOT / "clients" / library / "README.md").read_text()
    section = page.split("\n## Test")[1].split("\n## ")[0]
    return dict(reversed(re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL)))


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def prepare_python(home: Path, blocks: dict[str, str]) -> tuple[str, str]:
    write(home / "test_report.py", blocks["python"])
    after = "tenure --version && tenured --version && deactivate && venv/bin/pytest --quiet"
    return f"python3 -m venv venv\nsource venv/bin/activate\n{blocks['sh']}{after}", r"\b[1-9] passed"


def prepare_node(home: Path, blocks: dict[str, str]) -> tuple[str, str]:
    write(home / "report.test.js", blocks["js"])
    return f"npm init --yes\n{blocks['sh']}npx --no -- tenure --version && npx jest", r"Tests: +[1-9] passed"


def prepare_java(home: Path, blocks: dict[str, str]) -> tuple[str, str]:
    write(home / "pom.xml", POM.format(dependencies=blocks["xml"]))
    write(home / "src/test/java/ReportTest.java", JAVA_TEST.format(body=blocks["java"]))

    # The user's local repository must not keep these jars. Links to its other folders save downloads.
    local = home / ".m2/repository"
    link_all_except(Path.home() / ".m2/repository", local, Path("org/example/tenure").parts)
    test = f"mvn --batch-mode --no-transfer-progress -Dmaven.repo.local={local} test"
    return f"(HOME={home}\n{blocks['sh']})\n{test}", r"Tests run: [1-9], Failures: 0, Errors: 0"


def link_all_except(source: Path, target: Path, path: tuple[str, ...]) -> None:
    target.mkdir(parents=True)
    for entry in source.glob("*"):
        if entry.name != path[0]:
            (target / entry.name).symlink_to(entry)
        elif path[1:]:
            link_all_except(entry, target / entry.name, path[1:])


def main() -> None:
    dist = Path(sys.argv[1]).resolve()
    folders = os.environ["PATH"].split(os.pathsep)
    plain = [
        folder for folder in folders if not any(Path(folder, name).exists() for name in ("cargo", "tenured"))
    ]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TENURE")}
    environment["PATH"] = os.pathsep.join(plain)

    for library, prepare in [("python", prepare_python), ("node", prepare_node), ("java", prepare_java)]:
        print(f"test-servers.py: {library}", flush=True)
        with tempfile.TemporaryDirectory(prefix="application") as home:
            (Path(home) / "dist").symlink_to(dist)
            script, expected = prepare(Path(home), first_blocks(library))
            result = subprocess.run(
                ["bash", "-ec", script],
                cwd=home,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=TIMEOUT_S,
            )
        if result.returncode != 0 or not re.search(expected, result.stdout):
            sys.exit(f"{result.stdout}\ntest-servers.py: the test in clients/{library}/README.md failed")


if __name__ == "__main__":
    main()
