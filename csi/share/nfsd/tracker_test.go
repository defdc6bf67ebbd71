package nfsd

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// kernel is the kernel's end of the pipe, with one request.
type kernel struct {
	*bytes.Reader
	answers []message
}

func (k *kernel) Write(b []byte) (int, error) {
	k.answers = append(k.answers, message(b))
	return len(b), nil
}

func request(command byte, owner string) *kernel {
	m := message{1, command}.withOwner(owner)
	return &kernel{Reader: bytes.NewReader(m[:])}
}

func TestRecordsPrecedeAnswers(t *testing.T) {
	var k *kernel
	var stored []string
	tr := newTracker([]string{"back", "dead"}, func(_ context.Context, owners []string) error {
		if k.Len() == 0 || k.answers != nil {
			t.Error("the request was consumed before its record")
		}
		stored = owners
		return nil
	})
	for _, step := range []struct {
		command         byte
		owner           string
		answers         int
		stored, awaited []string
	}{
		{cldGraceStart, "", 3, nil, []string{"back", "dead"}},
		{cldCreate, "back", 1, nil, []string{"dead"}},
		{cldCreate, "new", 1, []string{"back", "dead", "new"}, []string{"dead"}},
		{cldGraceDone, "", 1, []string{"back", "new"}, nil},
		{cldRemove, "back", 1, []string{"new"}, nil},
	} {
		k = request(step.command, step.owner)
		testkit.Check(t, tr.exchange(t.Context(), k, func(err error) { t.Error(err) }))
		awaited := slices.Sorted(slices.Values(tr.awaited()))
		if len(k.answers) != step.answers || !slices.Equal(stored, step.stored) || !slices.Equal(awaited, step.awaited) {
			t.Errorf("%+v: %d answers, stored %v, awaited %v", step, len(k.answers), stored, awaited)
		}
	}
}

// The kernel gives a removed client's locks away as soon as it has the answer.
func TestFailedRecordCutsClientsOffFirst(t *testing.T) {
	tr := newTracker([]string{"expired"}, func(context.Context, []string) error { return errors.New("revoked") })
	k, cut := request(cldRemove, "expired"), false
	testkit.Check(t, tr.exchange(t.Context(), k, func(error) { cut = k.answers == nil }))
	if !cut || len(k.answers) != 1 {
		t.Errorf("cut off in time: %t, answers: %d", cut, len(k.answers))
	}
}

func FuzzExchange(f *testing.F) {
	f.Add([]byte{1, cldCreate, 0, 0, 1, 2, 3, 4, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		var m message
		copy(m[:], b)
		k := &kernel{Reader: bytes.NewReader(m[:])}
		testkit.Check(t, newTracker(nil, func(context.Context, []string) error { return nil }).exchange(t.Context(), k, nil))
		if len(k.answers) != 1 || !bytes.Equal(k.answers[0][4:8], m[4:8]) {
			t.Errorf("the request has %d answers, or one with another id", len(k.answers))
		}
	})
}
