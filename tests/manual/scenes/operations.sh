#~ (leader|follower) .*
#? cluster status
eval "$(form-cluster)"
