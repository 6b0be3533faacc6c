#~ (?<=version )\d+|(?<=versions/)\d+|\d+(?= is staged)
#~ ^\d+(?= +(current|previous|kept|staged) )|(?<=/srv/site) +\d+
#~ (just now|\d+ \w+ ago)
#~ , [\d.]+ \w+ uploaded
#~ web[12](?=:/srv/site \()
#= \d+(?= is staged \()
#? release status
eval "$(form-cluster)"
mkdir -p build/css
echo "<h1>Shop</h1>" >build/index.html
echo "h1 { color: teal }" >build/css/main.css
# Stands for nginx, and records the version of each reload.
printf '%s\n' '#!/bin/sh' 'echo "$OCTOPII_RELEASE_PATH" >>/tmp/reloads' >/usr/local/bin/nginx
chmod +x /usr/local/bin/nginx
#> <h1>Sale
await 'octopii release status site | grep -c " ok$" | grep -x 2'
#> <h1>New shop
for host in web1 web2; do ssh $host grep -x "'<h1>Shop</h1>'" /srv/site/current/index.html; done
#> end
diff -r build copy
for host in web1 web2; do
    for dir in site shop; do ssh $host cat /srv/$dir/current/index.html | cmp - build/index.html; done
    # The first version, the sale, the undo, the new shop, and the one without a cluster.
    test "$(ssh $host cat /tmp/reloads | wc -l)" = 5
done
