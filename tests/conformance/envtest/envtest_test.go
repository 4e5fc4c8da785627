// Package envtest tests a small controller with controller-runtime's envtest. TEST_ASSET_ETCD names
// the server, and kube-apiserver must be on PATH.
package envtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
	"k8s.io/klog/v2"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
)

const (
	// timeMax only ends a step that would hang.
	timeMax       = 2 * time.Minute
	retryInterval = 200 * time.Millisecond
	roundCount    = 40
)

func TestControllerFollowsChangesAndRestoresDeletedObjects(t *testing.T) {
	log.SetLogger(klog.Background())
	config := startControlPlane(t)
	startController(t, config)
	api, err := client.New(config, client.Options{})
	require(t, err)
	meta := metav1.ObjectMeta{Namespace: "default", Name: "settings"}
	for round := range roundCount {
		value := fmt.Sprint(round)
		isMirrored := func(ctx context.Context) error {
			secret := &corev1.Secret{ObjectMeta: meta}
			if err := api.Get(ctx, client.ObjectKeyFromObject(secret), secret); err != nil {
				return err
			}
			if found := string(secret.Data[field]); found != value {
				return fmt.Errorf("the Secret has %q instead of %q", found, value)
			}
			return nil
		}
		eventually(t, func(ctx context.Context) error {
			source := &corev1.ConfigMap{ObjectMeta: meta}
			_, err := controllerutil.CreateOrUpdate(ctx, api, source, func() error {
				source.Data = map[string]string{field: value}
				return nil
			})
			return err
		})
		eventually(t, isMirrored)
		eventually(t, func(ctx context.Context) error {
			return api.Delete(ctx, &corev1.Secret{ObjectMeta: meta})
		})
		eventually(t, isMirrored)
	}
}

func startControlPlane(t *testing.T) *rest.Config {
	program, err := exec.LookPath("kube-apiserver")
	require(t, err)
	environment := &envtest.Environment{
		ControlPlaneStartTimeout: timeMax,
		ControlPlaneStopTimeout:  timeMax,
		// The test must never write to the cluster of the user's kubeconfig.
		UseExistingCluster: new(false),
	}
	server := environment.ControlPlane.GetAPIServer()
	server.Path = program
	// Under `kvraft chaos`, use its cluster instead of the server that envtest starts.
	if endpoints := os.Getenv("ETCD_ENDPOINTS"); endpoints != "" {
		server.Configure().Set("etcd-servers", endpoints)
	}
	t.Cleanup(func() { require(t, environment.Stop()) })
	config, err := environment.Start()
	require(t, err)
	return config
}

func startController(t *testing.T, config *rest.Config) {
	options := manager.Options{Metrics: metrics.Options{BindAddress: "0"}}
	controllers, err := manager.New(config, options)
	require(t, err)
	controller := builder.ControllerManagedBy(controllers)
	controller.For(&corev1.ConfigMap{}).Owns(&corev1.Secret{})
	require(t, controller.Complete(mirror{controllers.GetClient()}))
	stopped := make(chan error)
	go func() { stopped <- controllers.Start(t.Context()) }()
	t.Cleanup(func() { require(t, <-stopped) })
}

// eventually retries attempt until it succeeds, since any request can fail under faults.
func eventually(t *testing.T, attempt func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeMax)
	defer cancel()
	for {
		err := attempt(ctx)
		if err == nil {
			return
		}
		select {
		case <-ctx.Done():
			t.Fatal(errors.Join(ctx.Err(), err))
		case <-time.After(retryInterval):
		}
	}
}

func require(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
