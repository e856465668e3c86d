# Optional: allows io_uring in the pods of eagledb.yaml or cluster.yaml. First copy
# deploy/docker/seccomp.json to /var/lib/kubelet/seccomp/profiles/eagledb.json on each machine.
#   kubectl patch statefulset eagledb --patch-file deploy/kubernetes/patches/io-uring.yaml
spec:
  template:
    spec:
      securityContext:
        seccompProfile:
          type: Localhost
          localhostProfile: profiles/eagledb.json
