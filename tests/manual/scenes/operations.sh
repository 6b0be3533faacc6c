#~ (leader|follower) .*
#~ (?<=cluster version: )\d+
#? cluster status
eval "$(form-cluster)"
