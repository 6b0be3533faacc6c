#~ \b[0-9a-f]{8}…
#~ ^\d{4}-\d\d-\d\d$
echo "Sales are up." >report.txt
echo "workers = 4" >app.conf
ssh web1 'mkdir www && echo shop >www/index.html && echo old >www/old.html'
for host in web1 web2; do ssh $host "mkdir logs && echo $host >logs/access.log"; done
#> --by-host
# The first night has made one snapshot, and a second run leaves it alone.
first=$(ls snapshots)
test "$(cat "snapshots/$first/index.html")" = shop
mkdir clock
printf '#!/bin/sh\necho $DAY\n' >clock/date
chmod +x clock/date
night() { DAY=$1 PATH=~/clock:$PATH ./snapshot; }
ssh web1 'echo new >www/gone.html && head -c 3000000 /dev/urandom >www/big'
night "$first"
test ! -e "snapshots/$first/gone.html"

# A night that is killed halfway gets no date, and removes nothing.
mkdir snapshots/2001-01-{01..30} snapshots/notes slow
printf '#!/bin/sh\necho $$ >~/slow/pid\nexec %s "$@" --bwlimit=100\n' "$(command -v octopii)" >slow/octopii
chmod +x slow/octopii
PATH=~/slow:$PATH night 2099-01-01 &
await 'ls -A snapshots/.partial | grep .'
kill -KILL "$(<slow/pid)"
if wait $!; then false; fi
test "$(ls snapshots | wc -l)" = 32
test ! -e snapshots/2099-01-01

# The next night completes the copy, shares unchanged files, and keeps 30 days.
ssh web1 rm www/gone.html www/big
night 2099-01-02
test "$(ls -A snapshots/2099-01-02 | xargs)" = "index.html old.html"
test snapshots/2099-01-02/index.html -ef "snapshots/$first/index.html"
test "$(ls -d snapshots/20* | wc -l)" = 30
test ! -e snapshots/2001-01-02
test -d snapshots/notes
#> ssh -J
for host in web1 web2; do test "$(<logs/$host/access.log)" = $host; done
if octopii get web1:logs/access.log web2:logs/access.log both/; then false; fi
test "$(<both/access.log)" = web1
# The stand-in for ssh needs no route.
ip route add unreachable 10.0.0.31
#> sudo rsync
ssh db1 cat report.txt | cmp report.txt
#> -rlcni
ssh web1 cat /etc/shop/app.conf | cmp app.conf
# The runner ignores the path of the data, so check the port here.
octopii ls --transport udp --data-port 4720 web1: 2>&1 | grep 10.0.0.21:4720
# Only the content tells the two versions of index.html apart.
mkdir site
echo SHOP >site/index.html
echo new >site/new.html
touch -d 2020-01-01 site/index.html
ssh web1 touch -d 2020-01-01 www/index.html
#> end
test "$(ssh web1 'cat www/*' | xargs)" = "shop old"
mkdir videos
head -c 3000000 /dev/urandom >videos/draft.mp4
octopii send videos web1:
# The reference: a renamed file is not sent again.
mv videos/draft.mp4 videos/final.mp4
octopii send --delete videos web1:
ssh web1 cat videos/final.mp4 | cmp videos/final.mp4
ssh web1 test ! -e videos/draft.mp4
mv videos/final.mp4 videos/again.mp4
octopii send --delete videos web1: | grep -F ', 0 B uploaded'
mv videos/again.mp4 videos/last.mp4
octopii rsync -a --delete --stats videos web1: | grep 'Literal data: 0 bytes'
