eval "$(form-cluster)"
issue-clients web1 web2
for machine in web1 web2; do
    printf '#!/bin/sh\necho listening on port 8000\nexec sleep infinity\n' | ssh $machine 'cat >server; chmod +x server'
done
#> kv list
# The first list shows both servers.
#> kv list
power-off web2
await 'test "$(octopii kv list web/ | wc -l)" = 1'
