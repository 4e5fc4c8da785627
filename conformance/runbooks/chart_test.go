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
	n.operate("kubectl apply -f work/packaging/kubernetes.yml")
	generation := n.output("kubectl get statefulset kvraft -o jsonpath={.metadata.generation}")
	n.equal("the generation, whose change would restart the pods", generation, "1")

	n.setValues("image: kvraft\ninitialClusterState: existing")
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
		peer := name + ".kvraft-peers.default.svc:2380"
		n.output(n.inPod("kvraft-0", "member add "+name+" --peer "+peer))
	}
	n.setValues("replicas: 3")
	n.followGuide(helmUpgrade)
	n.expectColor("kvraft-1", "blue", "")
	n.expectColor("kvraft-2", "blue", "")
	n.output("kubectl apply --dry-run=server -f work/packaging/simulation-job.yml")
}

// The guide's cluster loses all its volumes, and is restored from its bucket.
func TestChartRestoresItsBackup(t *testing.T) { inOwnNetwork(t, restoreChartBackup) }

func restoreChartBackup(t *testing.T) {
	n := startKubernetes(t)
	n.startBucket()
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
	n.followGuide("helm uninstall")
	n.setValues(n.guideBlock("restore: "))
	n.operate("cd work; helm install kvraft packaging/chart --values values.yaml")
	n.runPodsUntil("the refusal", func() bool {
		p := n.pods["kvraft-0"]
		return p != nil && p.process.hasExited() && strings.Contains(p.process.log(), "not restored")
	})

	n.Log("a restore, into a cluster that requires client certificates")
	n.followGuide("helm uninstall")
	n.followGuide("delete pvc --selector")
	n.setValues("tls: {secretName: kvraft-tls, clientCertAuth: true}\n" +
		"backup: {location: 's3://backups/prod-2', tlsSecretName: kvraft-tls}")
	n.followGuide(helmInstall)
	n.expectColor("kvraft-1", "blue", asRoot)
	n.putAndAwaitBackup("green")

	n.Log("while the restore is still set, neither a restart nor a lost volume loses writes")
	n.replacePod("kvraft-1", "")
	n.expectColor("kvraft-1", "green", asRoot)
	n.replacePod("kvraft-2", "pvc/data-kvraft-2")
	n.expectColor("kvraft-2", "green", asRoot)
	n.setValues("restore: {}")
	n.followGuide(helmUpgrade)
	n.replacePod("kvraft-0", "pvc/data-kvraft-0")
	n.expectColor("kvraft-0", "green", asRoot)
}

func TestChartRejectsContradictoryValues(t *testing.T) {
	c := &controlPlane{site: newSite(t, *kvraft, nil)}
	c.link("../../packaging/chart", "chart")
	for values, message := range map[string]string{
		"image=":                  "set `image`",
		"replicas=8":              "replicas",
		"tls.secret=a":            "'secret' not allowed",
		"tls.clientCertAuth=true": "needs tls.secretName",
		"backup.location=/tmp":    "does not match",
		"restore.revision=5":      "need restore.location",
		"monitoring.rules=a.yml":  "--set-file",

		"restore.location=s3://a,restore.revision=5,restore.at=now":       "only one",
		"restore.location=s3://a/b/,backup.location=s3://a/b":             "new prefix",
		"tls.secretName=a,tls.clientCertAuth=true,backup.location=s3://a": "backup.tlsSecretName",
	} {
		c.expectFailure("helm template kvraft ./chart --set image=kvraft,"+values, message)
	}
}

// startKubernetes enforces the strictest Pod Security Standard. The operator's files are in `work`.
func startKubernetes(t *testing.T) *node {
	n := newNode(startControlPlane(newSite(t, *kvraft, claimPorts(t))))
	// A rolling update waits for each server in turn.
	n.timeout = 2 * timeout
	n.output(`mkdir work; kubectl config set-context --current --namespace=default
		kubectl config view --flatten >work/kubeconfig
		kubectl label namespace default pod-security.kubernetes.io/enforce=restricted`)
	n.link("../../packaging", "work/packaging")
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
func (n *node) guideBlock(text string) string {
	guide, err := os.ReadFile("../../docs/guides/kubernetes.md")
	n.check(err)
	for _, block := range regexp.MustCompile("(?s)```\\w+(.*?)```").FindAllSubmatch(guide, -1) {
		if code := string(block[1]); strings.Contains(code, text) {
			return strings.NewReplacer("\n   ", "\n", "BUCKET", "backups").Replace(code)
		}
	}
	n.Fatalf("the guide has no code block with %q", text)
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
	n.runPodsUntil(name, func() bool { return n.pods[name] != nil && n.pods[name].isReady })
}

func (n *node) putAndAwaitBackup(color string) {
	var response struct{ Header struct{ Revision int64 } }
	output := n.output(n.inPod("kvraft-0", "put -w json --command-timeout 1m color "+color+asRoot))
	n.check(json.Unmarshal([]byte(output), &response))
	sample := fmt.Sprintf("\nkvraft_backup_revision %d\n", response.Header.Revision)
	n.runPodsUntil("the backup", func() bool {
		metrics, _ := n.fetch("http://" + podIP("kvraft-backup") + ":2382/metrics")
		return strings.Contains(string(metrics), sample)
	})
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

// startBucket starts SeaweedFS with the bucket `backups`, and writes its variables to s3.env.
func (n *node) startBucket() {
	n.writeFile("s3.json", `{"identities": [{"name": "test", "actions": ["Admin"],
		"credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}`)
	n.shell("mkdir bucket")
	flags := strings.Fields(`server -dir=bucket -ip=127.0.0.1 -master.telemetry=false
		-master.volumeSizeLimitMB=16 -volume.max=100 -filer.localSocket=filer.sock
		-s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock`)
	ports := map[string]int{}
	for _, part := range []string{"master", "volume", "filer", "s3"} {
		ports[part] = n.nextPort()
		flags = append(flags, fmt.Sprintf("-%s.port=%d", part, ports[part]),
			fmt.Sprintf("-%s.port.grpc=%d", part, n.nextPort()))
	}
	n.spawn("weed", "weed", flags...)
	url := fmt.Sprint("http://127.0.0.1:", ports["s3"])
	n.until("curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user key:secret " + url + "/backups")
	n.writeFile("work/s3.env", "AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret\n"+
		"AWS_REGION=us-east-1\nAWS_ENDPOINT_URL="+url)
}
