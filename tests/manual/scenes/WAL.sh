setsid octopii node --bind 127.0.0.1:4701 --data-dir data >node.log 2>&1 </dev/null &
node=$!
await 'grep -q ^ready node.log'
kill $node
wait $node
