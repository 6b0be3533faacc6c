
# Keeps the candidates for the word at the cursor. fish evaluates a condition only once for each
# completion, so there is only one login.
function __fish_octopii_find_remote
    set -l program (string replace -r '^~/' "$HOME/" -- (commandline -opc)[1])
    set -g __fish_octopii_found local
    if type -q -- $program
        set __fish_octopii_found (commandline -pc | $program tab-candidates fish 2>/dev/null)
    end
    true
end

complete -c octopii -n __fish_octopii_find_remote -a '$__fish_octopii_found[2..-1]'
complete -c octopii -n __fish_octopii_find_remote -n 'test "$__fish_octopii_found[1]" = remote' -f
complete -c octopii -n __fish_octopii_find_remote -n '__fish_octopii_using_subcommand send' -l from -x -a '$__fish_octopii_found[2..-1]'
