_octopii() {
    local typed=$2 before=${3-} line=${COMP_LINE-} kind=local word
    local -a remote=() kept=()
    COMPREPLY=()
    {
        read -r kind
        while IFS= read -r word; do remote+=("$typed$word"); done
    } < <("${1/#\~\//$HOME/}" tab-candidates bash <<<"${line:0:${COMP_POINT-0}}" 2>/dev/null)

    if [[ $kind != remote && ${#remote[@]} = 0 ]]; then
        # bash splits `--option=value` into three words.
        if [[ $before = = ]]; then before=${COMP_WORDS[COMP_CWORD - 2]}; fi
        _octopii_generated "$1" "$typed" "$before"
        # Options need a dash. Without any candidate, bash completes a local path.
        for word in ${COMPREPLY[@]+"${COMPREPLY[@]}"}; do
            if [[ $typed = -* || $word != -* ]]; then kept+=("$word"); fi
        done
        COMPREPLY=(${kept[@]+"${kept[@]}"})
        return 0
    fi

    COMPREPLY=(${remote[@]+"${remote[@]}"})
    if [[ $kind = local ]]; then
        while IFS= read -r word; do COMPREPLY+=("$word"); done < <(compgen -f -- "$typed")
    fi
    # bash 3 has no compopt.
    {
        compopt +o default +o bashdefault
        if [[ ${#COMPREPLY[@]} != "${#remote[@]}" ]]; then compopt -o filenames; fi
        if [[ ${COMPREPLY[0]-} = *[:/] ]]; then compopt -o nospace; fi
    } 2>/dev/null
    return 0
}
