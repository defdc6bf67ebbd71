package client

import "time"

// longestTimeout is where the doubling of a replyTimeout ends.
const longestTimeout = 10 * time.Minute

// replyTimeout decides how long a follower waits for a reply. Calls that time out at every server
// are slow, and a resend only puts them at the end of the same queue. So the timeout then doubles
// with each further expiry, until the resent calls are answered.
type replyTimeout struct {
	configured time.Duration
	servers    int
	expiries   int // since the resent calls were last all answered
	resent     int // calls that are unanswered
}

func (t *replyTimeout) current() time.Duration {
	d := t.configured
	for n := t.servers; n <= t.expiries && d < longestTimeout; n++ {
		d = min(2*d, longestTimeout)
	}
	return d
}

// answered counts the answer to a resent call, and reports whether that was the last one.
func (t *replyTimeout) answered() (last bool) {
	if t.resent--; t.resent == 0 {
		t.expiries = 0
	}
	return t.resent == 0
}
