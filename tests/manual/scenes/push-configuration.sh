#~ (?<=revision )\d+
eval "$(form-cluster)"
issue-clients web1
#> end
ssh web1 cat shop.conf | cmp - <(echo 'workers = 8')
