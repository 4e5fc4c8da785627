# shellcheck shell=bash
# Makes the guest a Kubernetes node. ../kubernetes/run tests it from the host, and then ends it.

mount -o ro /dev/vdc /mnt
ip address add 10.1.0.2/24 dev eth0
ip link set eth0 up
mkdir -p /etc/cni/net.d
# The servers can use these volumes only if the kubelet applies the chart's fsGroup.
mkdir --mode 0700 /srv/volume-{1..7}

cat >/etc/cni/net.d/pods.conf <<'END'
{"cniVersion": "1.0.0", "name": "pods", "type": "bridge", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.2.0.0/24"}}
END
cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
cni = { bin_dir = "/usr/lib/cni" }
END
cat >kubelet.yml <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /mnt/admin.crt}}
clusterDNS: [10.1.0.1]
clusterDomain: cluster.local
makeIPTablesUtilChains: false
END

systemctl start containerd
for image in /mnt/*.tar; do ctr --namespace k8s.io images import "$image"; done

# The clock counts instructions and drifts, but certificates and S3 need the time of the host.
while sleep 10; do
  date --set "$(curl --silent --output /dev/null --write-out '%header{date}' 10.1.0.1:9000)"
done >/dev/null &
/mnt/kubelet --config kubelet.yml --kubeconfig /mnt/kubeconfig --node-ip 10.1.0.2
