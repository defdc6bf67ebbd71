package months

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

// call is a command of the CLI or a call of CSI. Its refusals are of the type *trial.CommandError.
type call struct {
	command string // as in the table of operations
	send    func(context.Context) (string, error)
}

func (w *world) cli(command string, args ...string) call {
	line := slices.Concat(strings.Fields(command), args, []string{"-o", "json"})
	return call{command, func(ctx context.Context) (string, error) { return w.Gabion(ctx, line...) }}
}

// csiCodes gives the CLI's names to the codes of CSI.
var csiCodes = map[codes.Code]string{
	codes.Aborted: "outcome_unknown", codes.Unavailable: "unavailable", codes.DeadlineExceeded: "timeout",
	codes.ResourceExhausted: "no_space", codes.FailedPrecondition: "precondition", codes.NotFound: "not_found",
}

// rpc takes a method such as "Controller/CreateVolume", and its request and response.
func (w *world) rpc(method string, in, out fmt.Stringer) call {
	return call{method, func(ctx context.Context) (string, error) {
		err := w.plugin.Invoke(ctx, "/csi.v1."+method, in, out)
		w.Note("%s %v: %v", method, in, err)
		if s := grpcstatus.Convert(err); err != nil {
			code := cmp.Or(csiCodes[s.Code()], s.Code().String())
			if code == "precondition" && strings.Contains(s.Message(), "does not fit") { // as any failed restore
				code = "no_space"
			}
			return "", &trial.CommandError{Command: method, Code: code, Message: s.Message()}
		}
		return "", nil
	}}
}

// during runs a task that must not use the model. Meanwhile it looks at the cluster and calls check.
func (w *world) during(task, check func()) {
	for done := w.Start(task); ; check() {
		select {
		case <-done:
			w.Join(done)
			return
		case <-time.After(2 * tick):
			w.look()
		}
	}
}

// once sends a call, which must return in time.
func (w *world) once(c call) (out string, err error) {
	w.called[c.command]++
	began := time.Now()
	w.during(func() { out, err = c.send(w.Ctx) }, func() {
		if time.Since(began) > workLimit {
			w.Must(finishes.broken("%s has not returned after %v", c.command, workLimit))
		}
	})
	return out, err
}

// try repeats a call after temporary errors. For a while, it also does so if the object is busy,
// since a schedule may be taking a snapshot of it.
func (w *world) try(c call) (out string, err error) {
	for began := time.Now(); ; w.Pass(tick) {
		out, err = w.once(c)
		busy := trial.HasCode(err, "in_use", "precondition") && !offersDiscard(err) && time.Since(began) < staleLimit
		if !busy && !trial.Temporary(err) {
			return out, err
		}
		if w.look(); time.Since(began) > workLimit {
			w.Must(finishes.broken("after %v: %v", workLimit, err))
		}
	}
}

// must sends a call that the model allows. It may fail only with one of the given codes.
func (w *world) must(c call, tolerated ...string) string {
	out, err := w.try(c)
	if err != nil && !trial.HasCode(err, tolerated...) {
		w.Must(justified.broken("%v", err))
	}
	return out
}

func (w *world) do(command string, args ...string) string { return w.must(w.cli(command, args...)) }

// ask sends a call that needs space, and returns its refusal, if any.
func (w *world) ask(c call, n want) error {
	w.demand = max(w.demand, n.bytes)
	if w.obstacle(n) != nil {
		w.awaitReports()
	}
	for began := time.Now(); ; w.Pass(2 * tick) {
		_, err := w.try(c)
		if err == nil {
			return nil
		}
		if !trial.HasCode(err, "no_space") && !offersDiscard(err) {
			w.Must(justified.broken("%v", err))
		}
		w.checkRefusal(err)
		if w.obstacle(n) != nil || n.beside != nil && !w.seen.find(n.beside.id).available() {
			w.refusals++
			return err
		}
		if time.Since(began) > staleLimit {
			w.record(justified.broken("the model has room for %d MiB, but %v", n.bytes/mib, err))
			return err
		}
	}
}

// awaitReports waits until the cluster has counted the latest writes, but at most for staleLimit.
// The margin of admission covers the lag of reports on real disks. The run fills half of a small
// disk within that lag, and the cluster would accept work that cannot finish.
func (w *world) awaitReports() {
	behind := func(d *disk) bool {
		return d.accepts() && d.used()-d.account.GetLive()-d.account.GetReclaimable() > d.bytes(fill.Margin)
	}
	for began := time.Now(); time.Since(began) < staleLimit; w.Pass(tick) {
		if w.look(); !slices.ContainsFunc(w.disks, behind) {
			return
		}
	}
}

// obtain is ask for a user who sometimes follows the advice to delete data, and then asks again.
// The volumes that the call refers to are spared.
func (w *world) obtain(c call, n want) bool {
	if w.ask(c, n) == nil {
		return true
	}
	return w.obstacle(n) != nil && w.oneIn(2) && w.makeRoom(n) && w.ask(c, n) == nil
}

// checkRefusal checks that a refusal has changed nothing, and that the CLI has the commands in it.
func (w *world) checkRefusal(refusal error) {
	w.look()
	if err := w.listsMatch(); err != nil {
		w.Must(harmless.broken("%v, after %v", err, refusal))
	}
	for _, args := range advice.Commands(refusal.Error()) {
		if _, err := w.Gabion(w.Ctx, append([]string{"--help=true"}, args...)...); err != nil {
			w.record(helpful.broken("%v, as advised by %v", err, refusal))
		}
	}
}

// refused sends a call that the model forbids, and returns the refusal.
func (w *world) refused(c call) (refusal error) {
	w.await(finishes, func() error {
		if _, refusal = w.once(c); trial.Temporary(refusal) {
			return refusal
		}
		return nil
	})
	if refusal == nil {
		w.Must(exact.broken("%s was accepted", c.command))
	}
	w.checkRefusal(refusal)
	return refusal
}

// advised returns a command as a refusal has printed it.
func (w *world) advised(refusal error, command string) call {
	args := advice.Find(refusal.Error(), command)
	if args == nil {
		w.Must(helpful.broken("%v: it does not suggest %s", refusal, command))
	}
	return w.cli(command, args[len(strings.Fields(command)):]...)
}

func offersDiscard(err error) bool {
	refusal, ok := errors.AsType[*trial.CommandError](err)
	return ok && strings.Contains(refusal.Message, "--discard")
}

// answer has the fields of the CLI's output that the test reads.
type answer struct {
	ID, URI, Token string
}

func (w *world) decode(out string) (value answer) {
	w.Must(json.Unmarshal([]byte(out), &value))
	return value
}
