package runbooks

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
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
		Image   string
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

const restartDelay = 3 * time.Second

var serverPods = []string{"kvraft-0", "kvraft-1", "kvraft-2", "kvraft-3", "kvraft-4"}

// podObjects provides the objects that pods refer to.
type podObjects interface {
	secret(name string) map[string][]byte
	claimUID(name string) string
}

// A podRunner runs each pod's commands as local processes. Each pod has its own loopback address,
// and mount paths are rewritten. An image is a folder of programs, by default the site's.
type podRunner struct {
	*controlPlane
	subnet  string
	objects podObjects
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
	command.Stdout = t.Output()
	command.Stderr = t.Output()
	if err := command.Run(); err != nil {
		t.Fatal(err)
	}
}

func newPodRunner(c *controlPlane, subnet string, objects podObjects) *podRunner {
	r := &podRunner{c, subnet, objects, map[string]*runningPod{}}
	hosts := "127.0.0.1 localhost\n"
	for _, name := range serverPods {
		hosts += fmt.Sprintf("%s %s.kvraft-peers.default.svc %[2]s.kvraft-peers\n", r.podIP(name), name)
	}
	r.writeFile("hosts", hosts)
	r.writeFile("nsswitch.conf", "hosts: files\n")
	r.shell("ln -s kvraft etcd")
	return r
}

// podIP returns a server's address, or for any other name the backup's.
func (r *podRunner) podIP(name string) string {
	return fmt.Sprint(r.subnet, 2+slices.Index(serverPods, name))
}

func (r *podRunner) isReady(name string) bool { return r.pods[name] != nil && r.pods[name].isReady }

// hasBackedUp reports whether the backup's pod has saved a revision, and no later one.
func (r *podRunner) hasBackedUp(revision int64) bool {
	metrics, _ := r.fetch("http://" + r.podIP("kvraft-backup") + ":2382/metrics")
	return strings.Contains(string(metrics), fmt.Sprintf("\nkvraft_backup_revision %d\n", revision))
}

func (s *site) writeFile(name, text string) {
	s.check(os.WriteFile(filepath.Join(s.dir, name), []byte(text), 0o600))
}

// keepRunning starts a new pod, and restarts one that has exited.
func (r *podRunner) keepRunning(p *runningPod) {
	if p.process != nil && (!p.process.HasExited() || time.Since(p.started) < restartDelay) {
		return
	}
	script := ""
	for _, c := range p.Spec.InitContainers {
		script += r.commandLine(p.pod, c) + "\n"
	}
	script += "exec " + r.commandLine(p.pod, p.Spec.Containers[0])
	p.process = r.spawn(p.Metadata.Name, "sh", "-ec", script)
	p.started = time.Now()
	p.process.mayExit = true
}

func (r *podRunner) portURL(p pod, name string) string {
	for _, port := range p.Spec.Containers[0].Ports {
		if port.Name == name {
			return fmt.Sprint("http://", r.podIP(p.Metadata.Name), ":", port.ContainerPort)
		}
	}
	r.Fatalf("%s has no port %q", p.Metadata.Name, name)
	return ""
}

// commandLine returns a shell command that runs a container.
func (r *podRunner) commandLine(p pod, c container) string {
	const setup = `for f in hosts nsswitch.conf; do mount --bind $f /etc/$f; done; exec env "$@"`
	image := filepath.Join(r.dir, "images", strings.ReplaceAll(c.Image, ":", "-"))
	path := "PATH=" + image + ":" + r.dir + ":/usr/bin:/bin"
	words := []string{"env", "-i", path, "unshare", "-rm", "sh", "-ec", setup, "sh"}
	variables, expand := r.variables(p, c)
	local := r.localNames(p, c)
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
func (r *podRunner) variables(p pod, c container) (variables []string, expand *strings.Replacer) {
	for _, source := range c.EnvFrom {
		for name, value := range r.objects.secret(source.SecretRef.Name) {
			variables = append(variables, name+"="+string(value))
		}
	}
	// Without an endpoint and keys, the program would contact a cloud.
	if strings.Contains(fmt.Sprint(c.Command, c.Env), "s3://") && len(variables) == 0 {
		r.Fatalf("%s lacks the bucket's variables", p.Metadata.Name)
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
			value = string(r.objects.secret(key.Name)[key.Key])
		}
		variables = append(variables, variable.Name+"="+value)
		pairs = append(pairs, "$("+variable.Name+")", value)
	}
	return variables, strings.NewReplacer(pairs...)
}

// localNames maps a container's addresses and mount paths to local ones.
func (r *podRunner) localNames(p pod, c container) *strings.Replacer {
	pairs := []string{"0.0.0.0", r.podIP(p.Metadata.Name)}
	for _, mount := range c.VolumeMounts {
		index := slices.IndexFunc(p.Spec.Volumes, func(v volume) bool { return v.Name == mount.Name })
		pairs = append(pairs, mount.MountPath, r.volumeDirectory(p, p.Spec.Volumes[index]))
	}
	return strings.NewReplacer(pairs...)
}

func (r *podRunner) volumeDirectory(p pod, v volume) string {
	owner := p.Metadata.UID
	if claim := v.PersistentVolumeClaim; claim != nil {
		owner = r.objects.claimUID(claim.ClaimName)
	}
	name := v.Name + "-" + owner
	isNew := os.Mkdir(filepath.Join(r.dir, name), 0o700) == nil
	if isNew && v.Secret != nil {
		for key, value := range r.objects.secret(v.Secret.SecretName) {
			r.writeFile(filepath.Join(name, key), string(value))
		}
	}
	return filepath.Join(r.dir, name)
}

// inPod returns the equivalent of `kubectl exec POD -- kvraft ARGUMENTS`.
func (r *podRunner) inPod(name, arguments string) string {
	p := r.pods[name].pod
	c := p.Spec.Containers[0]
	// The default endpoint is the pod's own client port.
	const program = "KVRAFT_ENDPOINTS=${KVRAFT_ENDPOINTS:-0.0.0.0:2379} kvraft "
	c.Command = []string{"sh", "-c", program + arguments}
	return r.commandLine(p, c)
}
