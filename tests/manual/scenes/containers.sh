# A container is a network namespace behind its machine. Its source ports are random, as on a busy host.
for n in 1 2 3; do
    on node$n 'bash -e' <<'END'
setsid unshare -n sleep infinity >/dev/null 2>&1 </dev/null &
until [ "$(readlink /proc/$!/ns/net)" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.02; done
mkdir -p bin
printf '#!/bin/sh\nexec nsenter -n -t %s "$@"\n' $! >bin/container
chmod +x bin/container
ip link add outside type veth peer name eth0 netns $!
ip address add 172.17.0.1/24 dev outside
ip link set outside up
bin/container sh -ec 'ip link set lo up; ip address add 172.17.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1'
echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'add table ip docker
    add chain ip docker in { type nat hook prerouting priority -100; }
    add rule ip docker in iifname eth0 udp dport 14701 dnat to 172.17.0.2:4701
    add chain ip docker out { type nat hook postrouting priority 100; }
    add rule ip docker out oifname eth0 ip saddr 172.17.0.2 masquerade random'
END
done
octopii cluster init
on node1 'umask 077; cat >authority.pem' <octopii-authority.pem
#> OCTOPII_NODES=10.0.0.2:14701
octopii token create --id 3 | on node3 'cat >token'
on node3 'setsid container octopii node --bind 0.0.0.0:4701 --advertise 10.0.0.3:14701 --data-dir data --join token >log 2>&1 </dev/null &'
await 'on node3 "grep ^ready log"'
nft 'add table ip wall; add chain ip wall in { type filter hook input priority 0; }; add rule ip wall in ip saddr { 10.0.0.1, 10.0.0.3 } drop'
echo notes >notes.txt
#> end
octopii send notes.txt --to-all
octopii cluster rotate --issuer 10.0.0.1:14701 --member 3 | grep '^10.0.0.3:14701 has a new key'
for n in 1 2 3; do on node$n 'grep -rq notes data/inbox'; done
octopii release put notes notes.txt
await 'octopii release verify notes'
grep -q ^octopii-join- token
# Inside a container, the command begins on loopback, and goes on to the issuing node.
on node3 'umask 077; cat >operator.pem' <octopii-operator.pem
test "$(on node3 'container octopii cluster revoked --identity operator.pem')" = 'node 101'
# The two followers reach each other too.
on node1 'ip link set outside down'
await 'octopii kv put limits/api 200'
# A balancer leads the first port of the status to the first node, which reaches only the laptop.
on node1 'bash -e' <<'END'
nft 'add chain ip docker wall { type filter hook forward priority 0; }; add rule ip docker wall ip saddr { 10.0.0.2, 10.0.0.3 } drop; add rule ip docker wall ip daddr { 10.0.0.2, 10.0.0.3 } drop'
ip link set outside up
END
nft 'flush chain ip wall in
    add chain ip wall direct { type filter hook output priority -150; }
    add rule ip wall direct udp dport 14701 drop
    add chain ip wall balance { type nat hook output priority -100; }
    add rule ip wall balance udp dport 4700 dnat to numgen inc mod 2 map { 0 : 10.0.0.1, 1 : 10.0.0.2 } : 14701'
octopii cluster status --node 10.0.0.2:4700 | grep 'may still fail: 0'
octopii send notes.txt --to-all --quorum 2 --node 10.0.0.2:4700
