mkdir site
echo "<h1>Shop</h1>" >site/index.html
echo "h1 { color: teal }" >site/main.css
octopii send site web{1..3}:/srv
# Only the content tells the two pages apart.
ssh web2 'cd /srv/site && touch -r index.html shell.php && echo "<h1>SPAM</h1>" >index.html && touch -r shell.php index.html'
for host in web{1..3}; do ssh $host "mkdir logs && echo $host >logs/access.log"; done
#> --by-host
status=0
octopii send -n -c --delete --exit-code site web{1..3}:/srv || status=$?
test $status = 7
ssh web3 chmod 600 /srv/site/main.css
octopii send -p -c --delete site web{1..3}:/srv
octopii send -n -c --delete --exit-code site web{1..3}:/srv
#> end
for host in web{1..3}; do test "$(<all/$host/logs/access.log)" = $host; done
# Without the option, the second log would overwrite the first.
if octopii get web1:logs/access.log web2:logs/access.log both/; then false; fi
test "$(<both/access.log)" = web1
