# Shared by the checks in this directory.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "FAILED: $0:$LINENO: $BASH_COMMAND" >&2' ERR

# Repeats a command until it succeeds, for about a minute.
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { "$@"; return; }
        sleep 0.2
    done
}

# Succeeds if the command fails. Unlike `!`, it ends the script otherwise.
fails() { ! "$@"; }
