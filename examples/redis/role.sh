#!/usr/bin/env bash
# The steps of a Redis node. node.sh, `tenure elect` and `tenure render` run them in its directory.
set -euo pipefail
shopt -s inherit_errexit

die() { echo "$*" >&2; exit 2; }
query() { REDISCLI_AUTH=none timeout 5 redis-cli -e -s redis.sock --user agent -n 1 "$@"; }
redis() { query "$@" > /dev/null; }
info() { query INFO replication | sed -n "s/^$1:\(.*\)\r/\1/p"; }

# Takes the lock, and moves to a stage: 2E is term E, and 2E + 1 the vacancy after it. A node never
# goes back, also after a restart. That keeps the promise of a final rank, and stops late steps.
enter() {
  exec 9> role.lock
  flock 9
  if (($1 < $(< stage))); then
    check_epoch
    die "this node has left term $(($1 / 2))"
  fi

  echo "$1" > stage.new
  sync stage.new
  mv stage.new stage
  sync .
}

# Fails if the election has forgotten terms, because their numbers would repeat.
check_epoch() {
  local known=$(($(< stage) / 2)) current
  current=$(tenure show "$ELECTION" --output json | sed -n 's/.*"epoch":\([0-9]*\).*/\1/p')
  ((${current:-0} < known)) || return 0
  echo "decline: the election is at epoch ${current:-0}, but this node has seen epoch $known;" \
    "run \`tenure policy election $ELECTION --after-epoch $known\`, with the greatest epoch of any node"
  exit 2
}

# Makes Redis a replica without a primary and without replicas. It keeps its data and its offset.
detach() {
  redis ACL SETUSER default -@write
  redis REPLICAOF 127.0.0.1 0
  redis ACL SETUSER replica off resetpass
  redis CLIENT KILL USER replica
}

# Prints the position: a later term counts first, and then the offset.
rank() {
  if [ -n "${TENURE_ENDED_EPOCH:-}" ]; then
    enter $((2 * TENURE_ENDED_EPOCH + 1))
    detach
    if ((TENURE_ENDED_EPOCH == 0)); then redis SET tenure:epoch 0 NX; fi
  fi

  epoch=$(query GET tenure:epoch)
  offset=$(info master_repl_offset)
  [ -n "$epoch" ] || die "this node has no data, and needs a primary to copy from"
  echo $((epoch << 46 | offset))
}

# Replicates from the leader. The password is the fence: it is valid only in that term.
follow() {
  IFS=: read -r epoch host port < leader
  if [ -z "$host" ] || [ "$host:$port" = "$1" ]; then return; fi

  enter $((2 * epoch))
  detach
  redis CONFIG SET masterauth "term$epoch"
  redis REPLICAOF "$host" "$port"
}

# Serves as the primary until SIGTERM, or until no replica has been connected for 15 s.
lead() {
  (($(< stage) == 2 * TENURE_EPOCH - 1)) || die "refusing term $TENURE_EPOCH, because $ELECTION has no quorum"
  enter $((2 * TENURE_EPOCH))
  rank > /dev/null
  trap step_down EXIT

  # The epoch precedes all writes of the term. No WAIT may confirm a write of an earlier term.
  redis CLIENT KILL USER default
  redis REPLICAOF NO ONE
  redis SET tenure:epoch "$TENURE_EPOCH"
  redis ACL SETUSER replica on ">term$TENURE_EPOCH"
  redis ACL SETUSER default +@write -@admin -flushall -flushdb -swapdb -move -copy -migrate

  for ((contact = SECONDS; SECONDS < contact + 15; )); do
    sleep 1 9>&-
    if [[ $(info connected_slaves) == [1-9]* ]]; then contact=$SECONDS; fi
  done
  die "no replica has reached this primary for 15 s"
}

# Lets both replicas catch up, so that either can be the target of a transfer.
step_down() {
  redis ACL SETUSER default -@write
  printf '%s\n' "SET tenure:epoch $TENURE_EPOCH" "WAIT 2 500" | redis
  detach
}

# Passes once replicas can connect. `tenure elect` limits the wait.
check() {
  until [[ $(query ACL LIST) == *"user replica on"* ]]; do sleep 0.1; done
}

# Lists the replicas unless that is done. Each confirmed write is on two, so the quorum is their majority.
ensure_replicas() {
  local policy set=(tenure policy election "$ELECTION" --replicas "n1,n2,n3")
  policy=$(tenure policy election "$ELECTION" --output json) || return
  case $policy in
    *'"replicas":"n1,n2,n3"'*) ;;
    *'"replicas":""'*) "${set[@]}" > /dev/null || { echo "an administrator must run: ${set[*]}" >&2; return 1; } ;;
    *) echo "this example works only with three replicas; run: ${set[*]}" >&2; return 1 ;;
  esac
}

# Stands for term after term. The pause lets the other nodes form a quorum without this one.
campaign() {
  trap 'kill %% 2> /dev/null; wait; exit' TERM
  set +e
  while true; do
    if ensure_replicas; then
      tenure elect "$ELECTION" --id "$1" --value "$2" --ttl 6s --rank-command 'role.sh rank' \
        --check 'exec:role.sh check' --every 2s -- role.sh lead &
      wait
    fi
    sleep 2
  done
}

"$@"
