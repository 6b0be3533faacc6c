_octopii() {
    local line="${words[1,CURRENT-1]} $compstate[quote]$PREFIX"
    local program=${(Q)words[1]} matches=$compstate[nmatches] expl
    local -a found
    found=(${(f)"$(${program/#\~\//$HOME/} tab-candidates zsh <<<$line 2>/dev/null)"})
    local kind=$found[1]
    found=($found[2,-1])

    # A host and a directory get no space, because a path can follow.
    _description hosts expl 'host or remote path'
    compadd "$expl[@]" -S '' -- ${(M)found:#*[:/]}
    compadd "$expl[@]" -- ${found:#*[:/]}
    [[ $kind = remote ]] || _octopii_generated "$@"
    (( compstate[nmatches] > matches ))
}
