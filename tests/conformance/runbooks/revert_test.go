package runbooks

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

//go:embed testdata/definition.yml
var widgetDefinition string

//go:embed testdata/objects.yml
var revertedObjects string

// settleTime is how long an object must stay. Nothing signals that a controller will not act.
const settleTime = 10 * time.Second

// Objects that kubectl deletes come back and stay beside a real controller manager, or the dry run
// names the obstacle. The test runs only commands that `kvraft revert` has printed.
func TestKubernetesKeepsRevertedObjects(t *testing.T) {
	c := startControlPlane(newSite(t, *kvraft, claimPorts(t)))
	c.output("kubectl apply -f definition.yml")
	c.until("kubectl apply -f objects.yml")
	c.output(`kubectl patch secret owned --type merge -p "{\"metadata\": {\"ownerReferences\": [$(
		kubectl get widget gear -o go-template='{"apiVersion": "example.com/v1", "kind": "Widget",
			"name": "gear", "uid": "{{.metadata.uid}}", "controller": true}')]}}"`)
	c.awaitWorking()
	want := c.identities()

	c.Log("each object alone")
	c.output("kubectl delete -f objects.yml -l '!base'")
	c.until(`test -z "$(kubectl get replicasets,secrets -o name)"`)
	c.expectNote("/registry/secrets/shop/owned", "blocked", "widgets/shop/gear")
	c.expectNote("/registry/jobs/shop/batch", "restore", "runs again")
	for _, key := range strings.Fields(`
		configmaps/shop/settings serviceaccounts/shop/robot secrets/shop/login secrets/shop/token
		services/specs/shop/web deployments/shop/web statefulsets/shop/db minions/worker
		daemonsets/shop/agent jobs/shop/batch cronjobs/shop/yearly pods/shop/alone ingress/shop/web
		persistentvolumes/disk persistentvolumeclaims/shop/data roles/shop/reader
		rolebindings/shop/reader clusterroles/reader networkpolicies/shop/closed events/shop/note
		poddisruptionbudgets/shop/web horizontalpodautoscalers/shop/web resourcequotas/shop/small
		storageclasses/manual example.com/widgets/shop/gear secrets/shop/owned`) {
		c.output(c.undoCommand("/registry/"+key) + " --yes")
	}
	c.expectIdentities(want)

	c.Log("a namespace")
	const generated = "kubectl get sa,replicasets -o 'jsonpath={.items[*].metadata.uid}'"
	before := c.output(generated)
	c.output("kubectl delete namespace shop")
	c.expectNote("/registry/configmaps/shop/settings", "blocked", "namespaces/shop")
	c.Log(c.output(c.undoCommand("/registry/namespaces/shop") + " --yes"))
	c.expectIdentities(want)
	c.equal("the objects that controllers had created", c.output(generated), before)

	c.Log("a definition, and an owner with its dependents")
	c.output("kubectl delete -f definition.yml; kubectl delete deploy web --cascade=foreground")
	c.until("! kubectl get secret owned")
	definition := "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com"
	c.output(c.lastCommand(c.output(c.undoCommand(definition)+" --yes")) + " --yes")
	c.output(c.undoCommand("/registry/secrets/shop/owned") + " --yes")
	c.output(c.undoCommand("/registry/deployments/shop/web") + " --yes")
	c.expectIdentities(want)

	c.checkObstacles()
}

func (c *controlPlane) checkObstacles() {
	c.output("kubectl delete pod db-0 --wait=false; kubectl scale statefulset db --replicas=0")
	c.until("! kubectl get pod db-0")
	c.expectNote("/registry/pods/shop/db-0", "managed", "creates a new one")

	c.output("kubectl delete service web")
	c.output("kubectl create service clusterip other --tcp=80 --clusterip=10.0.0.9")
	c.expectNote("/registry/services/specs/shop/web", "blocked", "cluster IP 10.0.0.9")

	c.output(`kubectl patch job batch -p '{"spec":
		{"activeDeadlineSeconds": 1, "ttlSecondsAfterFinished": 0}}'`)
	c.until("! kubectl get job batch")
	c.expectNote("/registry/jobs/shop/batch", "blocked", "ttlSecondsAfterFinished")
	// The obstacle is real: Kubernetes deletes the Job again.
	c.output(c.undoCommand("/registry/jobs/shop/batch") + " --yes --force")
	c.until("! kubectl get job batch")

	c.output(`kubectl patch pv disk -p '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
		kubectl delete pvc/data pv/disk`)
	c.expectNote("/registry/persistentvolumeclaims/shop/data", "blocked", "reclaim policy")
}

// A controlPlane has an API server and a controller manager, but no scheduler and no kubelet.
type controlPlane struct {
	*site
	api *apiServer
	// connection holds the flags with which kvraft reaches the store.
	connection string
}

func startControlPlane(s *site) *controlPlane {
	manager, err := exec.LookPath("kube-controller-manager")
	if err == nil {
		_, err = exec.LookPath("kubectl")
	}
	if err != nil {
		s.Fatalf("%v; install conda-forge's kubernetes-server and kubernetes-client", err)
	}
	s.useTLS()
	machines := s.found(*kvraft, 1)
	api := s.newAPIServer(machines)
	api.start()
	for name, text := range map[string]string{
		"definition.yml": widgetDefinition, "objects.yml": revertedObjects,
		"kubeconfig": fmt.Sprintf(`{apiVersion: v1, kind: Config, current-context: test,
			clusters: [{name: test, cluster: {server: %q, certificate-authority: ca.crt}}],
			users: [{name: test, user: {token: token}}],
			contexts: [{name: test, context: {cluster: test, user: test, namespace: shop}}]}`, api.url),
	} {
		s.check(os.WriteFile(filepath.Join(s.dir, name), []byte("---\n"+text), 0o600))
	}
	s.check(os.Symlink(*kvraft, filepath.Join(s.dir, "kvraft")))
	s.spawn("controller-manager", manager, "--kubeconfig=kubeconfig", "--secure-port=0",
		"--leader-elect=false", "--service-account-private-key-file=accounts.key",
		"--flex-volume-plugin-dir=plugins", "--kube-api-qps=200", "--node-startup-grace-period=1h")
	tls := " --cacert=ca.crt --cert=server.crt --key=server.key"
	return &controlPlane{s, api, " --endpoints=" + machines[0].clientURL + tls}
}

func (c *controlPlane) execute(script string) (string, error) {
	command := exec.Command("timeout", fmt.Sprint(c.timeout.Seconds()), "sh", "-ec", script)
	var errors strings.Builder
	command.Dir = c.dir
	command.Stderr = &errors
	command.Env = []string{
		"PATH=" + c.dir + ":" + os.Getenv("PATH"), "HOME=" + c.dir, "KUBECONFIG=kubeconfig",
	}
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", script, err, output, errors.String())
	}
	return string(output), err
}

func (c *controlPlane) output(script string) string {
	c.Helper()
	output, err := c.execute(script)
	c.check(err)
	return output
}

func (c *controlPlane) until(script string) {
	c.Helper()
	c.await("a script", func() error {
		_, err := c.execute(script + " || { sleep 1; false; }")
		return err
	})
}

func (c *controlPlane) lastCommand(output string) string {
	c.Helper()
	commands := regexp.MustCompile("kvraft revert .*").FindAllString(output, -1)
	if len(commands) == 0 {
		c.Fatalf("no command is suggested:\n%s", output)
	}
	return commands[len(commands)-1]
}

// undoCommand returns the command that is suggested for the last deletion of a key.
func (c *controlPlane) undoCommand(key string) string {
	c.Helper()
	return c.lastCommand(c.output("kvraft revert " + key + c.connection + " 2>&1 || test $? = 2"))
}

func (c *controlPlane) expectNote(key, outcome, text string) {
	c.Helper()
	output := c.output(c.undoCommand(key) + " --dry-run")
	c.Log(output)
	if !strings.HasPrefix(output, outcome) || !strings.Contains(output, text) {
		c.Fatalf("expected the outcome %s and the text %q", outcome, text)
	}
}

// awaitWorking waits until the controllers have derived their objects.
func (c *controlPlane) awaitWorking() {
	c.Helper()
	c.until(`test "$(kubectl get pods -o name | cut -d- -f1 | xargs)" = ` +
		`"pod/agent pod/alone pod/batch pod/db pod/web pod/web"`)
	c.until(`test "$(kubectl get pvc/data pv/disk -o 'jsonpath={..phase}')" = "Bound Bound"`)
	c.until("kubectl get ipaddress 10.0.0.9 && kubectl get endpointslices -o name | grep web")
}

// identities returns the UIDs of the objects in the manifest, unless they are being deleted.
func (c *controlPlane) identities() map[string]string {
	c.Helper()
	var list struct {
		Items []struct {
			Kind     string
			Metadata struct{ Name, UID, DeletionTimestamp string }
		}
	}
	c.check(json.Unmarshal([]byte(c.output("kubectl get -f objects.yml -o json")), &list))
	found := map[string]string{}
	for _, item := range list.Items {
		if item.Metadata.DeletionTimestamp == "" {
			found[item.Kind+"/"+item.Metadata.Name] = item.Metadata.UID
		}
	}
	return found
}

func (c *controlPlane) expectIdentities(want map[string]string) {
	c.Helper()
	c.awaitWorking()
	time.Sleep(settleTime)
	c.equal("the objects", c.identities(), want)
}
