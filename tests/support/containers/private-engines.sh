#!/usr/bin/env bash
# Runs a command beside a private Docker daemon, image registry and single-node Kubernetes cluster:
#
#   private-engines.sh [--only-docker] COMMAND…    --only-docker leaves out Kubernetes
#
# All of them share new network, mount and PID namespaces. They have no route out, and the kernel ends every daemon
# and container when the command exits. Only the logs remain, in build/containers/logs.
# scripts/container-programs.sh installs the programs.
set -euo pipefail

here=$(dirname "$(readlink -f "$0")")
checkout=$(readlink -f "$here/../../..")
programs=$checkout/build/containers
logs=$programs/logs
node_address=192.0.2.30
registry=127.0.0.1:5000

# Lists the containers' control groups, deepest first. Unlike everything else, they outlive the namespaces.
control_groups() {
  find /sys/fs/cgroup -depth -type d -regextype egrep -regex '.*/(aspen-test|k8s\.io)(/.*)?'
}

clean_up() {
  control_groups | grep --invert-match --line-regexp --fixed-strings --file "$scratch/groups-before" |
    xargs --no-run-if-empty rmdir || true
  rm -rf --one-file-system "$scratch"
}

# start NAME COMMAND… starts a daemon.
start() {
  "${@:2}" >"$logs/$1.log" 2>&1 </dev/null &
}

# await COMMAND… repeats a command until it succeeds.
await() {
  local deadline=$((SECONDS + 300))
  until "$@" >"$logs/await.log" 2>&1; do
    ((SECONDS < deadline)) || { echo "This command keeps failing: $*. See $logs." >&2; exit 1; }
    sleep 1
  done
}

isolate_files() {
  mount -t tmpfs tmpfs /run
  # The daemons create directories at fixed paths.
  for path in /opt /usr/libexec /var/lib; do
    mkdir -p /run/overlays$path/{upper,work}
    mount -t overlay overlay -o "lowerdir=$path,upperdir=/run/overlays$path/upper,workdir=/run/overlays$path/work" $path
  done
  for path in /var/log /var/lib/cni /var/lib/kubelet; do
    mount --mkdir -t tmpfs tmpfs $path
  done
  # The kubelet insists on these values. They apply to the whole machine, so it gets to read copies.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    copy=$(mktemp --tmpdir=/run)
    echo "${setting#*=}" >"$copy"
    mount --bind "$copy" "/proc/sys/${setting%=*}"
  done
  mount --make-rshared /
}

create_network() {
  hostname test-node
  ip link set lo up
  ip link add node up type bridge
  ip address add $node_address/24 dev node
  ip route add 10.96.0.0/16 dev node
  sysctl --quiet net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
}

start_docker() {
  export DOCKER_HOST=unix://$scratch/docker.sock DOCKER_CONFIG=$scratch/docker-client
  mkdir -p "$DOCKER_CONFIG/cli-plugins"
  ln -s "$programs/conda/bin/docker-compose" "$DOCKER_CONFIG/cli-plugins"
  echo '{"deprecated-key-path": "/run/docker-key.json"}' >daemon.json
  start docker dockerd --config-file daemon.json --host "$DOCKER_HOST" --data-root "$scratch/docker" \
    --cgroup-parent /aspen-test --dns $node_address
  start registry docker-registry serve "$here/registry.yaml"
  await docker info
}

# Creates substitutes for the Dockerfile's base images, and for the image that holds a pod's namespaces.
create_base_images() {
  docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8' \
    "$programs/base.tar" python:3.15-slim-bookworm
  cp -r "$programs/wheels" wheels
  cat >wheels/Dockerfile <<EOF
FROM python:3.15-slim-bookworm
COPY . /wheels
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
EOF
  docker build --tag python:3.15-bookworm wheels
  docker build --tag $registry/pause:1 - <<EOF
FROM python:3.15-slim-bookworm
ENTRYPOINT ["sleep", "infinity"]
EOF
  docker push $registry/pause:1
}

start_control_plane() {
  export KUBECONFIG=$scratch/kubeconfig KUBECACHEDIR=$scratch/kube-cache
  token=$(openssl rand -hex 16)
  echo "$token,tests,tests,system:masters" >tokens.csv
  openssl genrsa -out accounts.key
  start etcd etcd --data-dir /run/etcd
  start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates \
    --advertise-address $node_address --service-cluster-ip-range 10.96.0.0/16 --token-auth-file tokens.csv \
    --service-account-issuer tests --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key --kubelet-preferred-address-types InternalIP
  kubectl config set-cluster private --server https://$node_address:6443 --certificate-authority certificates/apiserver.crt
  kubectl config set-credentials tests --token "$token"
  kubectl config set-context private --cluster private --user tests
  kubectl config use-context private
  await kubectl get --raw /readyz
  local options=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
  start controllers kube-controller-manager "${options[@]}" --service-account-private-key-file accounts.key
  start scheduler kube-scheduler "${options[@]}"
}

start_node() {
  mkdir /run/cni-config
  cp "$here/pods.conflist" /run/cni-config
  ln -s "$programs/debian/usr/lib/cni" /run/cni-plugins
  start containerd containerd --config "$here/containerd.toml" --root "$scratch/containerd"
  await ctr --address /run/pods/containerd.sock version
  start kubelet kubelet --kubeconfig "$KUBECONFIG" --config "$here/kubelet.yaml" --node-ip $node_address
  # The zeros keep kube-proxy from changing the machine's settings.
  start proxy kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/24 --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
  start api-proxy kubectl proxy --port 8001
  start dns "$checkout/.venv/bin/python" "$here/cluster_dns.py" $node_address http://127.0.0.1:8001
  await kubectl wait --for condition=Ready node/test-node
}

# No volume is used twice. Like a new ext4 file system, each contains lost+found.
create_volumes() {
  for number in {1..40}; do
    mkdir -p "volumes/$number/lost+found"
    cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 20Gi}
  local: {path: $scratch/volumes/$number}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]
EOF
  done | kubectl create --filename -
}

if [[ $1 != --in-namespaces ]]; then
  scratch=$(mktemp --directory --tmpdir aspen-engines.XXXXXX)
  control_groups >"$scratch/groups-before"
  trap clean_up EXIT
  # An empty environment keeps the contributor's proxies, daemons and clusters out of the run.
  env --ignore-environment HOME="$scratch" LANG=C.UTF-8 \
    PATH="$programs/debian/usr/bin:$programs/debian/usr/sbin:$programs/conda/bin:/usr/sbin:/usr/bin" \
    setpriv --pdeathsig KILL unshare --net --mount --uts --pid --mount-proc --kill-child \
    "$0" --in-namespaces "$scratch" "$@"
  exit
fi

scratch=$2
shift 2
steps=(isolate_files create_network start_docker create_base_images)
if [[ $1 == --only-docker ]]; then
  shift
else
  steps+=(start_control_plane start_node create_volumes)
fi
mkdir -p "$logs"
cd "$scratch"
for step in "${steps[@]}"; do
  echo "Private engines: ${step//_/ }"
  $step >"$logs/$step.log"
done
cd "$checkout"
ASPEN_TEST_KUBE_CONTEXT=private ASPEN_TEST_REPOSITORY=$registry/aspen "$@"
