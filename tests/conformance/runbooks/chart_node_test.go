package runbooks

import (
	"fmt"
	"os"
	"slices"
	"syscall"
)

const defaultNamespace = "/api/v1/namespaces/default/"

// A node replaces the kubelet: it runs the API server's pods, and reports their readiness.
type node struct{ *podRunner }

func newNode(c *controlPlane) *node {
	n := &node{}
	n.podRunner = newPodRunner(c, "127.0.1.", n)
	return n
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
		n.keepRunning(running)
		n.reportReadiness(running)
	}
}

func (n *node) reportReadiness(p *runningPod) {
	c := p.Spec.Containers[0]
	isReady := true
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

func (n *node) claimUID(name string) string {
	var claim object
	n.api.get(defaultNamespace+"persistentvolumeclaims/"+name, &claim)
	return claim.Metadata.UID
}

func (n *node) secret(name string) map[string][]byte {
	var secret struct{ Data map[string][]byte }
	n.api.get(defaultNamespace+"secrets/"+name, &secret)
	return secret.Data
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
