package transit

import (
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// refuser is a service that takes a second to refuse each request.
type refuser struct {
	status   int
	reason   string
	requests atomic.Int32
	logins   Logins
}

func (r *refuser) RoundTrip(*http.Request) (*http.Response, error) {
	r.requests.Add(1)
	time.Sleep(time.Second)
	return &http.Response{StatusCode: r.status, Body: io.NopCloser(strings.NewReader(`{"errors":["no` + r.reason + `"]}`))}, nil
}

// stage unwraps the keys of six volumes at once, and returns the number of requests.
func (r *refuser) stage(t *testing.T, secretID string, want error, says string) int32 {
	var all sync.WaitGroup
	for range 6 {
		c := testkit.Must(New(secret{addressKey: "https://vault.invalid", roleIDKey: "role", secretIDKey: secretID}, &r.logins))
		c.http.Transport = r
		all.Go(func() {
			if _, err := c.Unwrap(t.Context(), "volumes", "vault:v1:AA=="); !errors.Is(err, want) || !strings.Contains(err.Error(), says) {
				t.Errorf("got %v, want %q", err, says)
			}
		})
	}
	all.Wait()
	return r.requests.Swap(0)
}

func TestRefusedCredentialsAreWithheld(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &refuser{status: http.StatusBadRequest}
		var hours []int
		for half := range 160 {
			for range r.stage(t, "outdated", block.ErrPermission, "lockout") {
				hours = append(hours, half/2)
			}
			time.Sleep(30 * time.Minute)
		}
		if want := []int{0, 1, 3, 7, 15, 31, 55, 79}; !slices.Equal(hours, want) {
			t.Errorf("logins in the hours %v, want %v", hours, want)
		}
		if n := r.stage(t, "changed", block.ErrPermission, "lockout"); n != 1 {
			t.Errorf("%d logins with another secret id", n)
		}
	})
}

func TestUncountedFailuresAreRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		locked := (&refuser{status: http.StatusForbidden}).stage(t, "valid", block.ErrPermission, "sys/locked-users")
		sealed := (&refuser{status: http.StatusServiceUnavailable}).stage(t, "valid", ErrUnavailable, "unsealed")
		address := &refuser{status: http.StatusBadRequest, reason: ": unauthorized by CIDR restrictions"}
		if n := address.stage(t, "valid", block.ErrPermission, "CIDR"); n != 6 {
			t.Errorf("%d logins from a refused address", n)
		}
		if locked != 6 || sealed != 6 {
			t.Errorf("%d logins to a locked role, and %d to a sealed service", locked, sealed)
		}
	})
}
