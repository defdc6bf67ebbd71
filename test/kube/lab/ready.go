package lab

import (
	"context"
	"fmt"
	"net/http"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
)

// Timeout limits every wait in a test. It is generous because the machine may be busy.
const Timeout = time.Minute

// pollPause is the polling interval.
const pollPause = 100 * time.Millisecond

// Until polls until the check returns no error. If it gives up, it returns the last error.
func Until(ctx context.Context, limit time.Duration, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	poll := time.NewTicker(pollPause)
	defer poll.Stop()
	var last error
	for {
		err := check(ctx)
		if err == nil {
			return nil
		}
		if last == nil || ctx.Err() == nil { // what is cut off by the limit says nothing
			last = err
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			return fmt.Errorf("after %v: %w", limit, last)
		}
	}
}

// waitReady returns when pods can be made and are scheduled.
func (c *ControlPlane) waitReady(ctx context.Context) error {
	err := Until(ctx, 2*Timeout, func(ctx context.Context) error {
		if _, err := c.Client.CoreV1().ServiceAccounts(metav1.NamespaceDefault).Get(ctx, "default", metav1.GetOptions{}); err != nil {
			return fmt.Errorf("the controllers have made no service account yet: %w", err)
		}
		return healthy(ctx, fmt.Sprintf("https://127.0.0.1:%d/healthz", c.ports[4]))
	})
	if err != nil {
		return fmt.Errorf("the control plane does not start: %w", err)
	}
	return nil
}

func healthy(ctx context.Context, url string) error {
	client, err := rest.HTTPClientFor(&rest.Config{TLSClientConfig: rest.TLSClientConfig{Insecure: true}})
	if err != nil {
		return err
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	answer, err := client.Do(r)
	if err != nil {
		return err
	}
	defer func() { _ = answer.Body.Close() }()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s says %s", url, answer.Status)
	}
	return nil
}
