package mount

import (
	"errors"
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestToolErrors(t *testing.T) {
	check := func(err, sentinel error, message string) {
		t.Helper()
		if !errors.Is(err, sentinel) || err.Error() != fmt.Sprintf("%v: %s", sentinel, message) {
			t.Errorf("got %v, want %v: %s", err, sentinel, message)
		}
	}
	check(mustRun("sh", "-c", "echo a; echo b >&2; exit 3", "disk"), block.ErrIO, "sh disk: a b (exit code 3)")
	check(mustRun("sh", "-c", "kill -9 $$"), block.ErrUnavailable, "sh was terminated (signal: killed): retry the call")
	t.Setenv("PATH", t.TempDir())
	check(mustRun("e2fsck", "-V"), block.ErrUnsupported, "this host has no e2fsck: install e2fsprogs")
}

// A child process reports an unknown task.
func TestUnknownTask(t *testing.T) {
	if _, err := inChild(task{Do: "something else"}); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("got %v", err)
	}
}

// An error from a child process keeps its text and its sentinel.
func TestAnswerKeepsErrors(t *testing.T) {
	k := children()
	k.Name = failingChild
	for _, want := range k.Sentinels {
		_, err := k.Run(task{Do: job(want.Error())})
		if !errors.Is(err, want) || err.Error() != want.Error()+": why" {
			t.Errorf("%v became %v", want, err)
		}
	}
	if _, err := k.Run(task{}); !errors.Is(err, block.ErrIO) || err.Error() != "another" {
		t.Errorf("an error without a sentinel became %v", err)
	}
}

// failingChild fails with the sentinel that its task names.
const failingChild = "gabion-mount-failing"

func init() {
	k := children()
	k.Name = failingChild
	k.Serve(func(t task) (Content, error) {
		for _, sentinel := range k.Sentinels {
			if string(t.Do) == sentinel.Error() {
				return Content{}, fmt.Errorf("%w: why", sentinel)
			}
		}
		return Content{}, errors.New("another")
	})
}
