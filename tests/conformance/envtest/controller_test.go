package envtest

import (
	"context"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"
)

// field is the entry of a ConfigMap that the controller copies.
const field = "value"

// mirror is a controller that keeps a Secret with the name and value of each ConfigMap.
type mirror struct {
	client client.Client
}

func (m mirror) Reconcile(ctx context.Context, key reconcile.Request) (reconcile.Result, error) {
	var source corev1.ConfigMap
	if err := m.client.Get(ctx, key.NamespacedName, &source); err != nil {
		return reconcile.Result{}, client.IgnoreNotFound(err)
	}
	var target corev1.Secret
	target.Namespace = key.Namespace
	target.Name = key.Name
	_, err := controllerutil.CreateOrUpdate(ctx, m.client, &target, func() error {
		target.Data = map[string][]byte{field: []byte(source.Data[field])}
		return controllerutil.SetControllerReference(&source, &target, m.client.Scheme())
	})
	return reconcile.Result{}, err
}
