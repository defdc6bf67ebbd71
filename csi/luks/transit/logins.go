package transit

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"strings"
	"sync"
	"time"
)

const (
	// firstPause is how long refused credentials are withheld at first. By default the service
	// locks a role at the fifth refusal, and resets the count only after 15 minutes without one.
	// With four such periods, four nodes cannot reach the limit, however their attempts interleave.
	firstPause = time.Hour
	maxPause   = 24 * time.Hour
)

// Logins remembers the AppRole credentials that a service has refused, so that retries do not lock
// their role. The zero value is ready, and safe for concurrent use.
type Logins struct {
	mu       sync.Mutex
	attempts map[[sha256.Size]byte]*attempts
}

// attempts is the history of one set of credentials.
type attempts struct {
	used time.Time // guarded by Logins.mu

	turn    chan struct{} // full during a login; guards the fields below
	refusal error
	pause   time.Duration
	next    time.Time
}

func (l *Logins) of(c *Client) *attempts {
	key := sha256.Sum256(fmt.Appendf(nil, "%q", []string{c.address.String(), c.namespace, c.authMount, c.roleID, c.secretID}))
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.attempts == nil {
		l.attempts = map[[sha256.Size]byte]*attempts{}
	}
	maps.DeleteFunc(l.attempts, func(_ [sha256.Size]byte, a *attempts) bool { return time.Since(a.used) > maxPause })
	if l.attempts[key] == nil {
		l.attempts[key] = &attempts{turn: make(chan struct{}, 1)}
	}
	l.attempts[key].used = time.Now()
	return l.attempts[key]
}

// try calls login unless the client's credentials were refused recently. Logins with the same
// credentials take turns, because a node stages many volumes at once.
func (l *Logins) try(ctx context.Context, c *Client, login func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	a := l.of(c)
	select {
	case a.turn <- struct{}{}:
		defer func() { <-a.turn }()
	case <-ctx.Done():
		return c.silent()
	}
	if time.Now().Before(a.next) {
		return a.refusal
	}
	err := login(ctx)
	switch refused, _ := errors.AsType[refusal](err); {
	case err == nil:
		a.pause = 0
	case refused.status == http.StatusForbidden: // the service does not count these, so they may be repeated
		return fmt.Errorf("%w. If they are right, refused logins may have locked the role: see `vault read sys/locked-users`, "+
			"and turn the lockout off with `vault auth tune -user-lockout-disable=true %s`", err, c.authMount)
	case refused.status == http.StatusBadRequest && !strings.Contains(err.Error(), "CIDR"): // nor a refused address
		a.pause = min(max(2*a.pause, firstPause), maxPause)
		a.next = time.Now().Add(a.pause)
		a.refusal = fmt.Errorf("%w. To avoid a lockout of the role, this node sends the same credentials again only after %s, "+
			"or when its plugin restarts", err, a.next.UTC().Format(time.RFC3339))
		return a.refusal
	}
	return err
}
