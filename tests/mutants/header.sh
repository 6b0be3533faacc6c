# shellcheck shell=bash
# Reads the header of a patch, for `run` and `check`:
#   # rule: the removed rule
#   # caught-by: the full name of the test that must fail
#   # test: arguments to `cargo test` that select its binary (default: -p octopii-GROUP --test it)

# field PATCH NAME
field() {
    sed -n "s/^# $2: //p" "$1"
}

# cargo_args PATCH
cargo_args() {
    local args group
    args=$(field "$1" test)
    group=$(basename "${1%/*}")
    echo "${args:--p octopii-$group --test it}"
}
