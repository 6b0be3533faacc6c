#~ 10\.0\.0\.[123]:4701
#~ \d+ MiB
#~ nodes? [123](( and|,) [123])*
for n in 1 2 3; do ssh node$n mount -t tmpfs -o size=1g none /var/lib/octopii; done # node1 node2 node3
eval "$(form-cluster)"
octopii kv put limits/api 100
mkdir site staging
echo report | tee report.txt site/index.html
head -c 3000000 /dev/urandom >big.iso
(cd staging; octopii cluster init)
install -m 644 octopii-operator.pem copied.pem
ssh web1 'mkdir /mnt/usb; mount -t tmpfs -o size=1m none /mnt/usb'
on node1 "TOKEN=$(octopii http-token create --name reader --read-only)"
add-machine 4
ssh node2 cat /tmp/token | ssh node4 'cat >token'
#> kv put limits/api 200
for n in 1 2 3; do ssh node$n 'mount -o remount,size=$(($(du -sm /var/lib/octopii | cut -f1) + 30))m /var/lib/octopii'; done
await 'octopii cluster status --json | grep "refuses_writes.:true"'
#> kv put limits/api 300
test "$(octopii kv get limits/api)" = 100
octopii cluster backup - >/dev/null
power-off node2
power-off node3
await 'ssh node1 curl -s http://127.0.0.1:4780/metrics | grep -x "octopii_has_quorum 0"'
OCTOPII_NODES=10.0.0.1:4701
