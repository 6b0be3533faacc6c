#~ (?<=version )\d+|(?<=versions/)\d+|\d+(?= is staged)|(?<=use site )\d+
#~ ^\d+(?= +(current|previous|kept|staged) )|(?<=/srv/site) +\d+
#~ (just now|\d+ \w+ ago)
#~ , [\d.]+ \w+ uploaded
#~ web[12](?=:/srv/site \()
#~ \S+ \(id \d+\)
#~ \b[0-9a-f]{12}\b
#= \d+(?= is staged \()
#? release status
eval "$(form-cluster)"
mkdir -p build/css
echo "<h1>Shop</h1>" >build/index.html
echo "h1 { color: teal }" >build/css/main.css
# Stands for nginx, and records the version of each reload.
cat >/usr/local/bin/nginx <<'END'
#!/bin/sh
echo "$OCTOPII_RELEASE_PATH" >>/tmp/reloads
! grep -qs lisen site.conf || { echo 'nginx: [emerg] unknown directive "lisen"' >&2; exit 1; }
END
chmod +x /usr/local/bin/nginx
#> release put site build
# The part with a cluster begins with the good build again.
for host in web1 web2; do ssh $host grep -x "'<h1>Shop</h1>'" /srv/shop/current/index.html; done
echo "<h1>Shop</h1>" >build/index.html
octopii send build web1:/srv/shop web2:/srv/shop --release --force --batch 1 --exec-after 'nginx -s reload'
#> <h1>Sale
await 'octopii release status site | grep -c " ok$" | grep -x 2'
#> <h1>New shop
for host in web1 web2; do ssh $host grep -x "'<h1>Shop</h1>'" /srv/site/current/index.html; done
#> end
octopii release list | grep "5 versions kept"
octopii release get site copy
diff -r build copy
for host in web1 web2; do ssh $host cat /srv/site/current/index.html | cmp - build/index.html; done
# The first version, the sale, the undo, the new shop, the rollout, and four without a cluster. Only web1 has had the typo, and its undo.
test "$(ssh web1 cat /tmp/reloads | wc -l) $(ssh web2 cat /tmp/reloads | wc -l)" = "11 9"
