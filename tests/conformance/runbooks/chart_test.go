package runbooks

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const (
	helmInstall = "helm install"
	helmUpgrade = "helm upgrade kvraft"
	rollout     = "kubectl rollout status statefulset/kvraft"
	asRoot      = " --user root <work/password"
)

// An installation of the released manifest keeps its data through the generated manifest, a
// takeover by Helm, and scaling.
func TestChartUpdatesReleasedManifest(t *testing.T) { inOwnNetwork(t, updateReleasedManifest) }

func updateReleasedManifest(t *testing.T) {
	n := startKubernetes(t)
	n.operate("kubectl apply -f testdata/released-manifest.yml; " + rollout)
	n.output(n.inPod("kvraft-0", "put color blue"))
	// A change of the template restarts the pods. The changelog announces only this variable.
	const printTemplate = `kubectl get statefulset kvraft -o json | jq '.spec.template |
		del(.spec.containers[].env[] | select(.name == "ETCD_LOAD_BALANCER"))'`
	released := n.output(printTemplate)
	n.operate("kubectl apply -f work/packaging/kubernetes.yml; " + rollout)
	n.equal("the pod template", n.output(printTemplate), released)
	n.expectColor("kvraft-0", "blue", "")

	n.setValues("image: kvraft\ninitialClusterState: existing\nresources: {limits: {memory: 128Mi}}")
	n.followGuide("--take-ownership")
	n.operate(rollout)
	n.expectColor("kvraft-2", "blue", "")

	n.Log("scaling down to one server, and up with an old and a new volume")
	for _, name := range []string{"kvraft-2", "kvraft-1"} {
		n.until(n.inPod("kvraft-0", "member remove "+name))
	}
	n.setValues("replicas: 1")
	n.followGuide(helmUpgrade)
	n.expectColor("kvraft-0", "blue", "")
	n.operate("kubectl delete pvc data-kvraft-2")
	for _, name := range []string{"kvraft-1", "kvraft-2"} {
		n.output(n.inPod("kvraft-0", addMember(name)))
	}
	n.setValues("replicas: 3")
	n.followGuide(helmUpgrade)
	n.expectColor("kvraft-1", "blue", "")
	n.expectColor("kvraft-2", "blue", "")
	n.output("kubectl apply --dry-run=server -f work/packaging/simulation-job.yml")
}

// Policies add up, so the chart's would undo another one that excludes clients.
func TestChartWidensNoNetworkPolicy(t *testing.T) {
	c := startControlPlane(newSite(t, *kvraft, claimPorts(t)))
	c.link("../../../packaging", "packaging")
	c.output("kubectl config set-context --current --namespace=default")
	const install = "helm upgrade --install kvraft packaging/chart --set image=kvraft"
	applyPolicy := func(spec string) {
		c.writeFile("policy.yaml", `{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
			"metadata": {"name": "other"}, "spec": {`+spec+"}}")
		c.output("kubectl apply -f policy.yaml")
	}
	for _, harmless := range []string{
		`"podSelector": {"matchLabels": {"app": "web"}}`,
		`"podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}]}`,
		`"podSelector": {}, "policyTypes": ["Egress"]`,
	} {
		applyPolicy(harmless)
		c.output(install)
	}
	for _, selector := range []string{`{}`, `{"matchLabels": {"app": "kvraft"}}`} {
		applyPolicy(`"policyTypes": ["Ingress"], "podSelector": ` + selector)
		c.expectFailure(install, "networkPolicy.clients")
	}
	c.output(install + " --set networkPolicy.clients[0].podSelector.matchLabels.app=web")
	c.output(install + " --set networkPolicy.disabled=true")
}

// The guide's cluster loses all its volumes, and is restored from its bucket. Then it loses its
// quorum.
func TestChartRestoresItsBackup(t *testing.T) { inOwnNetwork(t, restoreChartBackup) }

func restoreChartBackup(t *testing.T) {
	n := startKubernetes(t)
	n.writeFile("work/s3.env", n.startBucket())
	for _, secret := range []string{"tls", "root", "s3"} {
		n.followGuide("secret generic kvraft-" + secret)
	}
	n.setValues(n.guideBlock("image: "))
	n.followGuide(helmInstall)
	n.expectFailure(n.inPod("kvraft-0", "get color"), "user name is empty")
	n.setValues("initialClusterState: existing")
	n.followGuide(helmUpgrade)
	n.output(n.inPod("kvraft-0", "status --cluster"+asRoot))
	n.putAndAwaitBackup("blue")
	n.checkMonitoring()

	n.Log("a restore leaves other data alone")
	n.setValues(n.guideBlock("restore: "))
	n.operate("cd work; helm upgrade kvraft packaging/chart --values values.yaml --wait")
	n.expectCount(n.pods["kvraft-0"].process.Log(), "restore-from is ignored", 1)

	n.Log("a restore, into a cluster that requires client certificates")
	n.followGuide("delete pvc --selector")
	n.setValues("tls: {secretName: kvraft-tls, clientCertAuth: true}")
	n.followGuide(helmInstall)
	n.expectCount(n.pods["kvraft-0"].process.Log(), "restored the backup", 1)
	n.expectColor("kvraft-1", "blue", asRoot)
	n.output(n.inPod("kvraft-0", "put --command-timeout 1m color green"+asRoot))

	n.Log("while the restore is still set, neither a restart nor a lost volume loses writes")
	n.replacePod("kvraft-1", "")
	n.expectColor("kvraft-1", "green", asRoot)
	n.replacePod("kvraft-2", "pvc/data-kvraft-2")
	n.expectColor("kvraft-2", "green", asRoot)

	n.Log("the backup continues in its old location")
	n.setValues("restore: {}\nbackup: {location: 's3://backups/prod', tlsSecretName: kvraft-tls}")
	n.followGuide(helmUpgrade)
	n.replacePod("kvraft-0", "pvc/data-kvraft-0")
	n.expectColor("kvraft-0", "green", asRoot)
	n.putAndAwaitBackup("yellow")
	n.loseAndRecoverQuorum()
	n.expectColor("kvraft-2", "yellow", asRoot)
	n.putAndAwaitBackup("red")
}

func (n *node) loseAndRecoverQuorum() {
	n.Log("a permanent loss of quorum")
	n.output("kubectl delete pvc/data-kvraft-0 pvc/data-kvraft-2 pod/kvraft-0 pod/kvraft-2")
	n.runPodsUntil("the loss of quorum", func() bool { return !n.isReady("kvraft-1") })
	n.until(n.inPod("kvraft-1", "backup --allow-stale /var/lib/kvraft/saved.db"+asRoot))
	n.output(n.inPod("kvraft-1", "log /var/lib/kvraft/data | tail -n 1 | grep Term="))
	n.followGuide("--replicas=0")
	n.followGuide("ETCD_FORCE_NEW_CLUSTER=true")
	n.runPodsUntil("the survivor", func() bool { return n.isReady("kvraft-1") })
	for _, name := range []string{"kvraft-0", "kvraft-2"} {
		n.output(n.inPod("kvraft-1", addMember(name)+asRoot))
	}
	n.followGuide("ETCD_FORCE_NEW_CLUSTER-")
}

func addMember(name string) string {
	return "member add " + name + " --peer " + name + ".kvraft-peers.default.svc:2380"
}

// startKubernetes enforces the strictest Pod Security Standard. The operator's files are in `work`.
func startKubernetes(t *testing.T) *node {
	n := newNode(startControlPlane(newSite(t, *kvraft, claimPorts(t))))
	// A rolling update waits for each server in turn.
	n.timeout = 2 * timeout
	n.output(`mkdir work; kubectl config set-context --current --namespace=default
		kubectl config view --flatten >work/kubeconfig
		kubectl label namespace default pod-security.kubernetes.io/enforce=restricted`)
	n.link("../../../packaging", "work/packaging")
	n.link("testdata", "testdata")
	n.until("kubectl get serviceaccount default")
	return n
}

func (c *controlPlane) link(target, name string) {
	target, err := filepath.Abs(target)
	c.check(err)
	c.check(os.Symlink(target, filepath.Join(c.dir, name)))
}

func (c *controlPlane) expectFailure(script, message string) {
	c.Helper()
	if output := c.output("! " + script + " 2>&1"); !strings.Contains(output, message) {
		c.Fatalf("%s did not report %q:\n%s", script, message, output)
	}
}

// guideBlock returns the guide's first code block that contains text.
func (s *site) guideBlock(text string) string {
	guide, err := os.ReadFile("../../../docs/guides/kubernetes.md")
	s.check(err)
	for _, block := range regexp.MustCompile("(?s)```\\w+(.*?)```").FindAllSubmatch(guide, -1) {
		if code := string(block[1]); strings.Contains(code, text) {
			return strings.NewReplacer("\n   ", "\n", "BUCKET", "backups").Replace(code)
		}
	}
	s.Fatalf("the guide has no code block with %q", text)
	return ""
}

func (n *node) followGuide(text string) {
	n.Helper()
	n.operate("cd work" + n.guideBlock(text))
}

// setValues adds lines to values.yaml, in place of those with the same keys.
func (n *node) setValues(lines string) {
	n.writeFile("work/new.yaml", lines+"\n")
	n.shell(`cd work; touch values.yaml
		awk -F: '!seen[$1]++' new.yaml values.yaml >merged.yaml; mv merged.yaml values.yaml`)
}

func (n *node) expectColor(pod, color, flags string) {
	n.Helper()
	found := n.output(n.inPod(pod, "get color --print-value-only --command-timeout 1m"+flags))
	n.equal("the value on "+pod, found, color+"\n")
}

// replacePod deletes a pod after other objects, and waits until its successor is ready.
func (n *node) replacePod(name, others string) {
	n.Helper()
	if others != "" {
		n.output("kubectl delete " + others)
	}
	n.operate("kubectl delete pod " + name)
	n.runPodsUntil(name, func() bool { return n.isReady(name) })
}

func (n *node) putAndAwaitBackup(color string) {
	var response struct{ Header struct{ Revision int64 } }
	output := n.output(n.inPod("kvraft-0", "put -w json --command-timeout 1m color "+color+asRoot))
	n.check(json.Unmarshal([]byte(output), &response))
	n.runPodsUntil("the backup", func() bool { return n.hasBackedUp(response.Header.Revision) })
}

// checkMonitoring scrapes the ports that the PodMonitors name, and compares their job names with
// the rules. The definitions here accept any fields.
func (n *node) checkMonitoring() {
	for _, kind := range []string{"PodMonitor", "PrometheusRule"} {
		plural := strings.ToLower(kind) + "s"
		n.check(errorOf(n.api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
			plural+".monitoring.coreos.com", fmt.Sprintf(`"spec": {"group": "monitoring.coreos.com",
			"scope": "Namespaced", "names": {"kind": %q, "plural": %q},
			"versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
				{"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}`, kind, plural))))
	}
	n.until("kubectl get podmonitors,prometheusrules")
	n.operate(`cd work; helm upgrade kvraft packaging/chart --values values.yaml \
		--set monitoring.podMonitor=true --set-file monitoring.rules=packaging/alerts.yml`)
	query := func(object, path string) string {
		return n.output("kubectl get " + object + " -o 'jsonpath={" + path + "}'")
	}
	rules := query("prometheusrule/kvraft", "..expr")
	for _, monitor := range []string{"podmonitor/kvraft", "podmonitor/kvraft-backup"} {
		name := query("pods -l app="+query(monitor, "..matchLabels.app"), ".items[0].metadata.name")
		n.check(errorOf(n.fetch(n.portURL(n.pods[name].pod, query(monitor, "..port")) + "/metrics")))
		job := query(monitor, `..relabelings[?(@.targetLabel=="job")].replacement`)
		n.equal("a rule uses the job "+job, strings.Contains(rules, `job="`+job+`"`), true)
	}
}

// startBucket starts SeaweedFS with the bucket `backups`, and returns its variables as lines.
func (c *controlPlane) startBucket() string {
	c.writeFile("s3.json", `{"identities": [{"name": "test", "actions": ["Admin"],
		"credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}`)
	c.shell("mkdir bucket")
	flags := strings.Fields(`server -dir=bucket -ip=127.0.0.1 -master.telemetry=false
		-master.volumeSizeLimitMB=16 -volume.max=100 -filer.localSocket=filer.sock
		-s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock`)
	ports := map[string]int{}
	for _, part := range []string{"master", "volume", "filer", "s3"} {
		ports[part] = c.nextPort()
		flags = append(flags, fmt.Sprintf("-%s.port=%d", part, ports[part]),
			fmt.Sprintf("-%s.port.grpc=%d", part, c.nextPort()))
	}
	c.spawn("weed", "weed", flags...)
	url := fmt.Sprint("http://127.0.0.1:", ports["s3"])
	c.until("curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user key:secret " + url + "/backups")
	return "AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret\n" +
		"AWS_REGION=us-east-1\nAWS_ENDPOINT_URL=" + url
}
