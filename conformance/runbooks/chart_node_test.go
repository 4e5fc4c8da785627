package runbooks

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// The parts of a pod that a node implements.
type (
	pod struct {
		Metadata metadata
		Spec     struct {
			InitContainers, Containers []container
			Volumes                    []volume
		}
	}
	container struct {
		Command []string
		Env     []struct {
			Name, Value string
			ValueFrom   struct {
				FieldRef     *struct{ FieldPath string }
				SecretKeyRef *struct{ Name, Key string }
			}
		}
		EnvFrom      []struct{ SecretRef struct{ Name string } }
		VolumeMounts []struct{ Name, MountPath string }
		Ports        []struct {
			Name          string
			ContainerPort int
		}
		StartupProbe, LivenessProbe, ReadinessProbe *httpProbe
	}
	httpProbe struct{ HTTPGet struct{ Path, Port string } }
	volume    struct {
		Name                  string
		PersistentVolumeClaim *struct{ ClaimName string }
		Secret                *struct{ SecretName string }
	}
)

const (
	defaultNamespace = "/api/v1/namespaces/default/"
	restartDelay     = 3 * time.Second
)

var serverPods = []string{"kvraft-0", "kvraft-1", "kvraft-2"}

// A node replaces the kubelet: it runs each pod's commands as local processes, and reports their
// readiness. Each pod has its own loopback address, and mount paths are rewritten.
type node struct {
	*controlPlane
	// pods holds the running pods by name.
	pods map[string]*runningPod
}

type runningPod struct {
	pod
	process *process
	started time.Time
	isReady bool
}

// inOwnNetwork runs a test in a new network namespace, where the pods can use their fixed ports.
func inOwnNetwork(t *testing.T, test func(*testing.T)) {
	const marker = "RUNBOOKS_HAS_OWN_NETWORK"
	if os.Getenv(marker) != "" {
		test(t)
		return
	}
	command := exec.Command("unshare", "-rn", "sh", "-ec", `ip link set lo up; exec "$@"`, "sh")
	command.Args = slices.Concat(command.Args, os.Args, []string{"-test.run=^" + t.Name() + "$"})
	command.Env = append(os.Environ(), marker+"=1")
	command.Stdout, command.Stderr = t.Output(), t.Output()
	if err := command.Run(); err != nil {
		t.Fatal(err)
	}
}

func newNode(c *controlPlane) *node {
	n := &node{c, map[string]*runningPod{}}
	hosts := "127.0.0.1 localhost\n"
	for _, name := range serverPods {
		hosts += fmt.Sprintf("%s %s.kvraft-peers.default.svc %[2]s.kvraft-peers\n", podIP(name), name)
	}
	n.writeFile("hosts", hosts)
	n.writeFile("nsswitch.conf", "hosts: files\n")
	n.shell("ln -s kvraft etcd")
	return n
}

// podIP returns a server's address, or for any other name the backup's.
func podIP(name string) string {
	return fmt.Sprint("127.0.1.", 2+slices.Index(serverPods, name))
}

func (n *node) writeFile(name, text string) {
	n.check(os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o600))
}

// reconcile stops deleted pods, starts new and exited ones, and updates their status.
func (n *node) reconcile() {
	var list struct{ Items []pod }
	n.api.get(defaultNamespace+"pods", &list)
	for name, running := range n.pods {
		isSame := func(p pod) bool { return p.Metadata.UID == running.Metadata.UID }
		if !slices.ContainsFunc(list.Items, isSame) {
			n.end(syscall.SIGTERM, running.process)
			delete(n.pods, name)
		}
	}
	for _, p := range list.Items {
		if n.pods[p.Metadata.Name] == nil {
			n.pods[p.Metadata.Name] = &runningPod{pod: p}
		}
		running := n.pods[p.Metadata.Name]
		if time.Since(running.started) > restartDelay &&
			(running.process == nil || running.process.hasExited()) {
			n.startPod(running)
		}
		n.reportReadiness(running)
	}
}

func (n *node) startPod(p *runningPod) {
	script := ""
	for _, c := range p.Spec.InitContainers {
		script += n.commandLine(p.pod, c) + "\n"
	}
	script += "exec " + n.commandLine(p.pod, p.Spec.Containers[0])
	p.process, p.started = n.spawn(p.Metadata.Name, "sh", "-ec", script), time.Now()
	p.process.mayExit = true
}

func (n *node) reportReadiness(p *runningPod) {
	c, isReady := p.Spec.Containers[0], true
	for _, probe := range []*httpProbe{c.StartupProbe, c.LivenessProbe, c.ReadinessProbe} {
		if probe != nil && isReady {
			isReady = errorOf(n.fetch(n.portURL(p.pod, probe.HTTPGet.Port)+probe.HTTPGet.Path)) == nil
		}
	}
	if isReady == p.isReady {
		return
	}
	patch := fmt.Sprintf(`kubectl patch pod %s --subresource=status -p '{"metadata": {"uid": %q},
		"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": %q}]}}'`,
		p.Metadata.Name, p.Metadata.UID, map[bool]string{true: "True", false: "False"}[isReady])
	// This fails if the pod has just been deleted.
	if errorOf(n.execute(patch)) == nil {
		p.isReady = isReady
	}
}

func (n *node) portURL(p pod, name string) string {
	for _, port := range p.Spec.Containers[0].Ports {
		if port.Name == name {
			return fmt.Sprint("http://", podIP(p.Metadata.Name), ":", port.ContainerPort)
		}
	}
	n.Fatalf("%s has no port %q", p.Metadata.Name, name)
	return ""
}

// commandLine returns a shell command that runs a container.
func (n *node) commandLine(p pod, c container) string {
	const setup = `for f in hosts nsswitch.conf; do mount --bind $f /etc/$f; done; exec env "$@"`
	words := []string{
		"env", "-i", "PATH=" + n.dir + ":/usr/bin:/bin", "unshare", "-rm", "sh", "-ec", setup, "sh",
	}
	variables, expand := n.variables(p, c)
	local := n.localNames(p, c)
	for _, variable := range variables {
		words = append(words, local.Replace(variable))
	}
	for _, word := range c.Command {
		words = append(words, local.Replace(expand.Replace(word)))
	}
	for index, word := range words {
		words[index] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	return strings.Join(words, " ")
}

// variables returns a container's environment, and the expansion of $(NAME).
func (n *node) variables(p pod, c container) (variables []string, expand *strings.Replacer) {
	for _, source := range c.EnvFrom {
		for name, value := range n.secret(source.SecretRef.Name) {
			variables = append(variables, name+"="+string(value))
		}
	}
	// Without an endpoint and keys, the program would contact a cloud.
	if strings.Contains(strings.Join(c.Command, " "), "s3://") && len(variables) == 0 {
		n.Fatalf("%s lacks the bucket's variables", p.Metadata.Name)
	}
	fields := map[string]string{
		"metadata.name": p.Metadata.Name, "metadata.namespace": p.Metadata.Namespace,
	}
	var pairs []string
	for _, variable := range c.Env {
		value := strings.NewReplacer(pairs...).Replace(variable.Value)
		if field := variable.ValueFrom.FieldRef; field != nil {
			value = fields[field.FieldPath]
		} else if key := variable.ValueFrom.SecretKeyRef; key != nil {
			value = string(n.secret(key.Name)[key.Key])
		}
		variables = append(variables, variable.Name+"="+value)
		pairs = append(pairs, "$("+variable.Name+")", value)
	}
	return variables, strings.NewReplacer(pairs...)
}

// localNames maps a container's addresses and mount paths to local ones.
func (n *node) localNames(p pod, c container) *strings.Replacer {
	pairs := []string{"0.0.0.0", podIP(p.Metadata.Name)}
	for _, mount := range c.VolumeMounts {
		index := slices.IndexFunc(p.Spec.Volumes, func(v volume) bool { return v.Name == mount.Name })
		pairs = append(pairs, mount.MountPath, n.volumeDirectory(p, p.Spec.Volumes[index]))
	}
	return strings.NewReplacer(pairs...)
}

func (n *node) volumeDirectory(p pod, v volume) string {
	owner := object{p.Metadata}
	if claim := v.PersistentVolumeClaim; claim != nil {
		n.api.get(defaultNamespace+"persistentvolumeclaims/"+claim.ClaimName, &owner)
	}
	name := v.Name + "-" + owner.Metadata.UID
	isNew := os.Mkdir(filepath.Join(n.dir, name), 0o700) == nil
	if isNew && v.Secret != nil {
		for key, value := range n.secret(v.Secret.SecretName) {
			n.writeFile(filepath.Join(name, key), string(value))
		}
	}
	return filepath.Join(n.dir, name)
}

func (n *node) secret(name string) map[string][]byte {
	var secret struct{ Data map[string][]byte }
	n.api.get(defaultNamespace+"secrets/"+name, &secret)
	return secret.Data
}

// inPod returns the equivalent of `kubectl exec POD -- kvraft ARGUMENTS`.
func (n *node) inPod(name, arguments string) string {
	p := n.pods[name].pod
	c := p.Spec.Containers[0]
	// The default endpoint is the pod's own client port.
	const program = "KVRAFT_ENDPOINTS=${KVRAFT_ENDPOINTS:-0.0.0.0:2379} kvraft "
	c.Command = []string{"sh", "-c", program + arguments}
	return n.commandLine(p, c)
}

// runPodsUntil keeps the pods running until a condition holds.
func (n *node) runPodsUntil(what string, condition func() bool) {
	n.Helper()
	n.await(what, func() error {
		if n.reconcile(); !condition() {
			return os.ErrDeadlineExceeded
		}
		return nil
	})
}

// operate runs a script that may wait for pods.
func (n *node) operate(script string) {
	n.Helper()
	result := make(chan error, 1)
	go func() { result <- errorOf(n.execute(script)) }()
	n.runPodsUntil(script, func() bool { return len(result) > 0 })
	n.check(<-result)
	n.reconcile()
}
