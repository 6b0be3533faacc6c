#~ (?<="revision":")\d+|(?<="created":")\d+|(?<="modified":")\d+|(?<=^id: )\d+
# curl reports each answer that it retries.
#~ ^curl: \(22\) .* 50[34]$
#~ (?<=^renamed ')[^']+
octopii up >up.log 2>&1 &
mkdir images
head -c 300000 /dev/urandom >images/big.iso
head -c 48213 /dev/urandom >report.pdf
await 'test -s octopii-cluster/http-token && octopii kv list'
#> end
cmp big.iso images/big.iso
cmp report.pdf octopii-cluster/node1/inbox/report.pdf
# The reference: a download completes with the old file if another file takes its name.
truncate -s 32M images/old
curl -fsS -H "$AUTH" http://127.0.0.1:4790/v1/files/images/old |
    { dd bs=1 count=1 status=none; mv big.iso images/old; cat; } | cmp - <(head -c 32M /dev/zero)
# The reference: a 412 is recorded under its Idempotency-Key.
put() {
    curl -sS -o /dev/null -w '%{http_code}' -H "Authorization: Bearer $BILLING" -H 'Idempotency-Key: first' \
        --retry 5 -X PUT -d 1 'http://127.0.0.1:4780/v1/kv/billing/a?if_revision=0'
}
octopii kv put billing/a 0
test "$(put)" = 412
octopii kv del billing/a
test "$(put)" = 412
