#~ \b[0-9a-f]{8}…
echo "Sales are up." >report.txt
echo "workers = 4" >app.conf
#> ssh -J
# The stand-in for ssh needs no route.
ip route add unreachable 10.0.0.31
#> sudo rsync
ssh db1 cat report.txt | cmp report.txt
#> end
ssh web1 cat /etc/shop/app.conf | cmp app.conf
# The runner ignores the path of the data, so check the port here.
octopii ls --transport udp --data-port 4720 web1: 2>&1 | grep 10.0.0.21:4720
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
