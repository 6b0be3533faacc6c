#? cluster status
for n in 1 2 3; do
    ssh node$n "nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }; add rule inet wall in meta l4proto udp drop'"
done
octopii cluster init
on node1 'umask 077; cat >authority.pem' <octopii-authority.pem
export OCTOPII_NODES=10.0.0.1:4701 OCTOPII_IDENTITY=~/octopii-operator.pem
echo report >report.txt
#> --join token
for n in 2 3; do octopii token create --id $n | on node$n 'cat >token'; done
#> cluster status
on node3 'setsid octopii node --tcp --bind 10.0.0.3:4701 --data-dir data --join token >log 2>&1 </dev/null &'
await 'on node3 "grep ^ready log"'
octopii kv put limits/api 100
test "$(octopii kv get limits/api --node 10.0.0.3:4701 --transport tcp)" = 100
! octopii kv get limits/api --transport udp --timeout 1s || exit 1
#> send report.txt
unset OCTOPII_IDENTITY
#> end
test "$(on node3 'cat report.txt')" = report
