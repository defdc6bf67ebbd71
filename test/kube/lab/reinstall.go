package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Reinstall kills the servers and the controller, erases the servers' data, and deletes the chart's
// namespace. Then it installs a new cluster. Of Gabion, only the backup target and the nodes' state
// directories survive. No other test may be running.
func (l *Lab) Reinstall(ctx context.Context) error {
	l.Driver.Stop()
	l.Standby.Stop()
	l.Cluster.stop()
	for _, rack := range l.options.Racks {
		if err := os.RemoveAll(filepath.Join(l.dir, "server-"+rack)); err != nil {
			return err
		}
	}
	if err := errors.Join(os.Remove(string(l.admin)), l.Client.CoreV1().Namespaces().Delete(ctx, Namespace, metav1.DeleteOptions{})); err != nil {
		return err
	}
	err := Until(ctx, 5*Timeout, func(ctx context.Context) error {
		ns, err := l.Client.CoreV1().Namespaces().Get(ctx, Namespace, metav1.GetOptions{})
		if apierrors.IsNotFound(err) {
			return nil
		}
		return errors.Join(err, fmt.Errorf("namespace %s remains: %v", Namespace, ns.Status.Conditions))
	})
	if err != nil {
		return err
	}
	return l.startGabion(ctx, l.binary)
}
