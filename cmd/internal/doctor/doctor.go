// Package doctor checks whether a host can run the node plugin and the server. It changes nothing
// on the host: it loads no module and creates no named file.
package doctor

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
)

// Status is the outcome of a check.
type Status string

const (
	OK      Status = "ok"
	Warning Status = "warning" // Gabion runs, but a feature or a safeguard is missing
	Error   Status = "error"   // Gabion does not start, or cannot do its basic work
	Skipped Status = "skipped" // the check could not be made
)

// Finding is one result of a check. Scripts rely on its JSON.
type Finding struct {
	Check   string `json:"check"`
	Object  string `json:"object,omitempty"` // such as a module or a directory
	Status  Status `json:"status"`
	Message string `json:"message"`
	Remedy  string `json:"remedy,omitempty"` // present unless the status is ok
}

// Config selects the checks.
type Config struct {
	Node, Server bool     // the roles of this host
	State        string   // --state of the node plugin
	Data         string   // --data of the server; may be empty
	Disks        []string // --disk of the server
	// Tuning hardens the calling process to find out what is permitted, and may re-execute it.
	Tuning process.Tuning
}

// check examines one object, and returns findings without Check and Object.
type check struct {
	name, object string
	run          func() []Finding
}

// checkTimeout bounds one check, because a hung disk or nbd driver blocks its callers.
const checkTimeout = 10 * time.Second

// Run returns the findings of all checks. Call it from the main thread, before any output.
func Run(ctx context.Context, c Config) ([]Finding, error) {
	checks := processChecks(c)
	h := localHost()
	if c.Node {
		checks = append(checks, h.nodeChecks(c.State)...)
	}
	if c.Server {
		checks = append(checks, serverChecks(ctx, c.Data, c.Disks)...)
	}
	return runAll(ctx, checks, checkTimeout)
}

// runAll abandons the goroutine of a check that times out, because it cannot be interrupted.
func runAll(ctx context.Context, checks []check, timeout time.Duration) (all []Finding, err error) {
	for _, c := range checks {
		done := make(chan []Finding, 1)
		go func() { done <- c.run() }()
		var findings []Finding
		select {
		case findings = <-done:
		case <-time.After(timeout):
			findings = found(Error, fmt.Sprintf("no answer within %v", timeout), "look for a hung device or file system in the kernel log")
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		for _, f := range findings {
			f.Check, f.Object = cmp.Or(f.Check, c.name), c.object
			all = append(all, f)
		}
	}
	return all, nil
}

func ok(message string) []Finding { return found(OK, message, "") }

func found(s Status, message, remedy string) []Finding {
	return []Finding{{Status: s, Message: message, Remedy: remedy}}
}

// remedyStart matches where the remedy starts in the messages of the daemons' own checks.
var remedyStart = regexp.MustCompile(`[:;] ((?:load|run|use|mount|empty) )`)

// explain turns a message of the form "cause: remedy" into a finding. fallback is the remedy of a
// message that has none.
func explain(s Status, text, fallback string) []Finding {
	for _, sentinel := range []error{block.ErrPrecondition, block.ErrNotFound} {
		text = strings.Replace(text, sentinel.Error()+": ", "", 1)
	}
	if at := remedyStart.FindStringSubmatchIndex(text); at != nil {
		return found(s, text[:at[0]], text[at[2]:])
	}
	return found(s, text, fallback)
}

// minOpenFiles is the limit below which a server admits fewer new connections at once.
const minOpenFiles = 32768

// processChecks returns the checks of this process's limits. It hardens the process at once,
// because that must happen on the main thread.
func processChecks(c Config) (checks []check) {
	harden := c.Tuning.HardenRunner
	if c.Server {
		harden = c.Tuning.Harden
		checks = append(checks, check{name: "open-files", run: openFiles})
	}
	if harden == nil {
		return checks
	}
	var findings []Finding
	for _, err := range harden() {
		findings = append(findings, explain(Warning, "the daemon is unprotected: "+err.Error(), "use Linux 5.6 or later, with a writable /proc")...)
	}
	return append(checks, check{name: "memory", run: func() []Finding {
		return orOK(findings, "the daemon can lock its memory and avoid write-back deadlocks")
	}})
}

func openFiles() []Finding {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return found(Skipped, err.Error(), "check ulimit -Hn")
	}
	// Go raises the soft limit to the hard one.
	message := fmt.Sprintf("the hard limit is %d", limit.Max)
	if limit.Max < minOpenFiles {
		return found(Warning, message+"; a server needs files for each connection and open volume",
			fmt.Sprintf("raise it to at least %d (LimitNOFILE in a systemd unit)", minOpenFiles))
	}
	return ok(message)
}
