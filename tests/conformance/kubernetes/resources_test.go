// Package kubernetes runs a real API server of Kubernetes against the servers of a store.
package kubernetes

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/client/clientset/clientset"
	servertesting "k8s.io/apiextensions-apiserver/pkg/cmd/server/testing"
	"k8s.io/apiextensions-apiserver/test/integration/fixtures"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/dynamicinformer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/clientcmd/api"

	"kvraft/conformance/options"
)

// attemptTime is how long a request may take before it is made again.
const attemptTime = 10 * time.Second

// Whoever runs this test may kill servers meanwhile, as long as a majority comes back: in the end,
// the resources that should be there are, in pages as well as for who has watched them all along.
func TestResourcesUnderLoad(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), options.Patience())
	defer cancel()
	config := startServer(t)
	client := dynamic.NewForConfigOrDie(config)
	definition, err := fixtures.CreateNewV1CustomResourceDefinition(
		fixtures.NewNoxuV1CustomResourceDefinition(apiextensions.NamespaceScoped),
		clientset.NewForConfigOrDie(config), client)
	if err != nil {
		t.Fatal(err)
	}
	kind := fixtures.GetGroupVersionResourcesOfCustomResource(definition)[0]
	watched := dynamicinformer.NewDynamicSharedInformerFactory(client, 0).ForResource(kind).Informer()
	go watched.Run(ctx.Done())
	resources := client.Resource(kind).Namespace("default")
	names := comeAndGo(ctx, t, resources)
	listed := listInPages(ctx, t, resources)
	if !slices.Equal(listed, names) {
		t.Fatalf("listed are\n%v, expected\n%v", listed, names)
	}
	for {
		var seen []string
		for _, key := range watched.GetStore().ListKeys() {
			seen = append(seen, strings.TrimPrefix(key, "default/"))
		}
		slices.Sort(seen)
		if slices.Equal(seen, names) {
			break
		}
		if ctx.Err() != nil {
			t.Fatalf("watched were\n%v, expected\n%v", seen, names)
		}
		<-time.After(100 * time.Millisecond)
	}
	t.Logf("%d resources are left", len(names))
}

// startServer gives access to an API server that ends with the test.
func startServer(t *testing.T) *rest.Config {
	t.Helper()
	// The server wants to know another that checks who may do what, but never asks it.
	other := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(other.Close)
	access := api.NewConfig()
	access.Clusters["other"] = &api.Cluster{Server: other.URL}
	access.Contexts["other"] = &api.Context{Cluster: "other"}
	access.CurrentContext = "other"
	file := filepath.Join(t.TempDir(), "config")
	if err := clientcmd.WriteToFile(*access, file); err != nil {
		t.Fatal(err)
	}
	server := servertesting.StartTestServerOrDie(t, nil, []string{
		"--etcd-servers=http://" + strings.Join(options.Endpoints(), ",http://"),
		"--etcd-prefix=" + fmt.Sprintf("/registry-%d", os.Getpid()),
		"--kubeconfig=" + file,
		"--authentication-kubeconfig=" + file, "--authentication-skip-lookup",
		"--authorization-kubeconfig=" + file,
		"--enable-priority-and-fairness=false",
		"--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook," +
			"ValidatingAdmissionWebhook,ValidatingAdmissionPolicy,MutatingAdmissionPolicy",
	}, nil)
	t.Cleanup(server.TearDownFn)
	return server.ClientConfig
}

// comeAndGo creates resources side by side, deletes every third, and gives the names of the others.
func comeAndGo(ctx context.Context, t *testing.T, resources dynamic.ResourceInterface) []string {
	t.Helper()
	enough := options.Load()
	const workerCount = 4
	left := make(chan []string, workerCount)
	for worker := range workerCount {
		go func() {
			var names []string
			for n := 0; enough.Err() == nil; n++ {
				name := fmt.Sprintf("w%d-%d", worker, n)
				resource := fixtures.NewNoxuInstance("default", name)
				retry(ctx, t, errors.IsAlreadyExists, func(ctx context.Context) error {
					_, err := resources.Create(ctx, resource, meta.CreateOptions{})
					return err
				})
				if n%3 > 0 {
					names = append(names, name)
					continue
				}
				retry(ctx, t, errors.IsNotFound, func(ctx context.Context) error {
					return resources.Delete(ctx, name, meta.DeleteOptions{})
				})
			}
			left <- names
		}()
	}
	var names []string
	for range workerCount {
		names = append(names, <-left...)
	}
	slices.Sort(names)
	return names
}

// retry makes a request again until it has succeeded, or an earlier attempt turns out to have.
func retry(
	ctx context.Context, t *testing.T, isDone func(error) bool, request func(context.Context) error,
) {
	for ctx.Err() == nil {
		attempt, cancel := context.WithTimeout(ctx, attemptTime)
		err := request(attempt)
		cancel()
		if err == nil || isDone(err) {
			return
		}
		<-time.After(100 * time.Millisecond)
	}
	t.Error("a request was repeated in vain")
}

func listInPages(
	ctx context.Context, t *testing.T, resources dynamic.ResourceInterface,
) (names []string) {
	t.Helper()
	options := meta.ListOptions{Limit: 7}
	for {
		var page *unstructured.UnstructuredList
		retry(ctx, t, errors.IsNotFound, func(ctx context.Context) (err error) {
			page, err = resources.List(ctx, options)
			return err
		})
		for _, resource := range page.Items {
			names = append(names, resource.GetName())
		}
		options.Continue = page.GetContinue()
		if options.Continue == "" {
			slices.Sort(names)
			return names
		}
	}
}
