package runbooks

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// A running kube-apiserver keeps its objects and watches while its three etcd servers are stopped,
// replaced and started with unchanged flags.
func TestKubernetesSurvivesReplacement(t *testing.T) {
	compare(t, func(s *site) {
		s.useTLS()
		// etcd's default timeouts, because they are a part of the pause.
		s.flags = append(s.flags, "--heartbeat-interval=100", "--election-timeout=1000")
		all := s.found(*etcd, 3)
		api := s.newAPIServer(all)
		api.start()
		api.createObjects()
		load := api.startLoad()
		load.awaitWrites()
		before := api.objects()

		began := time.Now()
		s.stopWithin(stopTimeout, all...)
		stopped := time.Now()
		s.install(s.program, all...)
		s.start(all...)
		ready := time.Now()

		load.awaitWrites()
		written, pause := load.finish()
		s.Logf("%s: writes paused for %.1f s; stopping took %.1f s, and starting %.1f s", s.Name(),
			pause.Seconds(), stopped.Sub(began).Seconds(), ready.Sub(stopped).Seconds())
		maps.Copy(before, written)
		api.expectObjects(before)
		// A new API server has no cache, so it shows what the store holds.
		s.end(syscall.SIGKILL, api.process)
		api.start()
		api.expectObjects(before)
	})
}

type apiServer struct {
	*site
	url     string
	flags   []string
	client  *http.Client
	process *process
}

type metadata struct{ Namespace, Name, UID, ResourceVersion string }

// An object is the common part of all Kubernetes objects and lists.
type object struct{ Metadata metadata }

func (s *site) newAPIServer(machines []*machine) *apiServer {
	var endpoints []string
	for _, m := range machines {
		endpoints = append(endpoints, m.clientURL)
	}
	port := s.nextPort()
	s.shell("echo token,admin,1,system:masters >tokens.csv; openssl genrsa -out accounts.key 2048")
	return &apiServer{
		site:   s,
		url:    fmt.Sprint("https://127.0.0.1:", port),
		client: &http.Client{Transport: &http.Transport{TLSClientConfig: s.tls.Clone()}},
		flags: []string{
			"--etcd-servers=" + strings.Join(endpoints, ","),
			"--etcd-cafile=ca.crt", "--etcd-certfile=server.crt", "--etcd-keyfile=server.key",
			"--bind-address=127.0.0.1", fmt.Sprint("--secure-port=", port),
			// The reconciler rejects a loopback address.
			"--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
			"--tls-cert-file=server.crt", "--tls-private-key-file=server.key",
			"--token-auth-file=tokens.csv", "--authorization-mode=RBAC",
			"--service-account-issuer=runbooks", "--service-account-key-file=accounts.key",
			"--service-account-signing-key-file=accounts.key",
			"--service-cluster-ip-range=10.0.0.0/24",
		},
	}
}

func (a *apiServer) start() {
	program, err := exec.LookPath("kube-apiserver")
	if err != nil {
		a.Fatalf("%v; install conda-forge's package kubernetes-server", err)
	}
	a.process = a.spawn("kube-apiserver", program, a.flags...)
	a.await("the API server", func() error { return a.request("GET", "/readyz", "", nil) })
}

func (a *apiServer) send(ctx context.Context, method, path, body string) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, a.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer token")
	request.Header.Set("Content-Type", "application/json")
	return a.client.Do(request)
}

// request decodes a successful response into result, unless that is nil.
func (a *apiServer) request(method, path, body string, result any) error {
	ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
	defer cancel()
	response, err := a.send(ctx, method, path, body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode >= http.StatusMultipleChoices {
		text, _ := io.ReadAll(response.Body)
		return fmt.Errorf("%s %s: %s: %s", method, path, response.Status, text)
	}
	if result == nil {
		return nil
	}
	return json.NewDecoder(response.Body).Decode(result)
}

func (a *apiServer) get(path string, result any) {
	a.Helper()
	a.await(path, func() error { return a.request("GET", path, "", result) })
}

// create returns the object's metadata, also if an earlier attempt has created it.
func (a *apiServer) create(collection, name, fields string) (metadata, error) {
	var created object
	body := fmt.Sprintf(`{"metadata": {"name": %q}, %s}`, name, fields)
	err := a.request("POST", collection, body, &created)
	if err != nil && strings.Contains(err.Error(), "AlreadyExists") {
		err = a.request("GET", collection+"/"+name, "", &created)
	}
	return created.Metadata, err
}

// createObjects adds to the objects that the API server creates itself. Events have leases.
func (a *apiServer) createObjects() {
	for collection, fields := range map[string]string{
		"secrets":  fmt.Sprintf(`"stringData": {"key": %q}`, strings.Repeat("x", 10_000)),
		"services": `"spec": {"ports": [{"port": 80}]}`,
		"events":   `"involvedObject": {"namespace": "default"}, "reason": "Test"`,
	} {
		for number := range 50 {
			a.await("a new object", func() error {
				name := fmt.Sprint("object-", number)
				return errorOf(a.create("/api/v1/namespaces/default/"+collection, name, fields))
			})
		}
	}
}

// collections returns the path of every resource that is stored in etcd.
func (a *apiServer) collections() (paths []string) {
	var discovery struct {
		Groups []struct{ PreferredVersion struct{ GroupVersion string } }
	}
	a.get("/apis", &discovery)
	groups := []string{"/api/v1"}
	for _, group := range discovery.Groups {
		groups = append(groups, "/apis/"+group.PreferredVersion.GroupVersion)
	}
	for _, group := range groups {
		var list struct {
			Resources []struct {
				Name  string
				Verbs []string
			}
		}
		a.get(group, &list)
		for _, resource := range list.Resources {
			if slices.Contains(resource.Verbs, "watch") {
				paths = append(paths, group+"/"+resource.Name)
			}
		}
	}
	return paths
}

// objects returns the metadata of all objects, by UID.
func (a *apiServer) objects() map[string]metadata {
	objects := map[string]metadata{}
	for _, path := range a.collections() {
		// The API server renews its own lease, and replaces it when it restarts.
		if strings.HasSuffix(path, "/leases") {
			continue
		}
		var list struct{ Items []object }
		a.get(path, &list)
		for _, item := range list.Items {
			objects[item.Metadata.UID] = item.Metadata
		}
	}
	return objects
}

func (a *apiServer) expectObjects(want map[string]metadata) {
	a.Helper()
	a.equal("the objects", a.objects(), want)
}
