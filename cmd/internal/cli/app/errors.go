package app

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	exitFailure = 1
	exitUsage   = 2
)

// errorView is a failed command as -o json shows it.
type errorView struct {
	Error struct {
		Code     string `json:"code"`
		Message  string `json:"message"`
		ExitCode int    `json:"exit_code"`
	} `json:"error"`
}

// errorCodes are stable names that scripts match on. The first matching row wins, so the errors
// that let a script assume the least come first.
var errorCodes = []struct {
	sentinel error
	code     string
}{
	{block.ErrUnknown, "outcome_unknown"},
	{context.Canceled, "interrupted"},
	{context.DeadlineExceeded, "timeout"},
	{block.ErrStale, "superseded"},
	{block.ErrTooLarge, "too_large"},
	{block.ErrInvalid, "invalid"},
	{block.ErrNotFound, "not_found"},
	{block.ErrExists, "exists"},
	{block.ErrInUse, "in_use"},
	{block.ErrReadOnly, "read_only"},
	{block.ErrPrecondition, "precondition"},
	{block.ErrNoSpace, "no_space"},
	{block.ErrPermission, "permission"},
	{block.ErrCacheLost, "cache_lost"},
	{block.ErrCorrupt, "corrupt"},
	{block.ErrFormat, "unsupported"},
	{block.ErrUnsupported, "unsupported"},
	{block.ErrShutdown, "unavailable"},
	{block.ErrMoved, "unavailable"},
	{block.ErrUnavailable, "unavailable"},
	{block.ErrIO, "io"},
	{ErrUnhealthy, "unhealthy"},
}

func errorCode(err error) string {
	for _, row := range errorCodes {
		if errors.Is(err, row.sentinel) {
			return row.code
		}
	}
	return "failed"
}

// Report prints the error of cmd, and returns the exit code. JSON goes to standard error too,
// because scripts take whatever is on standard output for a result.
func (a *App) Report(cmd *cobra.Command, args []string, err error) int {
	var v errorView
	e, advice := &v.Error, ""
	e.Code, e.Message, e.ExitCode = errorCode(err), withTarget(cmd, a.ErrorMessage(err)), exitFailure
	if !a.parsed || errors.Is(err, process.ErrUsage) {
		e.Code, e.Message, e.ExitCode = "usage", strings.TrimPrefix(err.Error(), process.ErrUsage.Error()+": "), exitUsage
		advice = fmt.Sprintf("Run '%s --help' for usage.\n", cmd.CommandPath())
	}
	if a.WantsJSON() || !a.parsed && asksForJSON(cmd, args) {
		_ = WriteJSON(a.Err, v, "") // there is nowhere left to report a failure
	} else {
		fmt.Fprintf(a.Err, "gabion: %s\n%s", e.Message, advice)
	}
	return e.ExitCode
}

// asksForJSON finds -o json in a command line whose parsing may have stopped at an earlier flag.
func asksForJSON(cmd *cobra.Command, args []string) (json bool) {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.SetOutput(io.Discard)
	f.AddFlagSet(cmd.Flags())
	f.ParseErrorsAllowlist.UnknownFlags = true
	_ = f.ParseAll(args, func(flag *pflag.Flag, value string) error { // the first error is already known
		if flag.Name == "output" {
			json = strings.EqualFold(value, "json")
		}
		return nil
	})
	return json
}

// WithAdvice adds a sentence that remains when ErrorMessage rewords the error.
func WithAdvice(err error, advice string) error { return advisedError{err, advice} }

type advisedError struct {
	error
	advice string
}

func (e advisedError) Unwrap() error { return e.error }

// ErrorMessage returns the text to print for err.
func (a *App) ErrorMessage(err error) string {
	var call *metapb.Error
	var advised advisedError
	switch {
	case errors.As(err, &advised):
		return WithPeriod(a.ErrorMessage(advised.error)) + " " + advised.advice
	case errors.As(err, new(progress.StopError)): // it has its own advice
	case errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &call): // a local timeout
		return fmt.Sprintf("no answer within %v: %v; wait longer with --timeout", a.Timeout, err)
	case errors.Is(err, context.DeadlineExceeded) && errors.Is(err, block.ErrUnknown):
		return fmt.Sprintf("no answer within %v: the operation may or may not have been applied; check its result, or retry with a longer --timeout", a.Timeout)
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("no answer within %v from %s: wait longer with --timeout", a.Timeout, a.Servers)
	case errors.Is(err, context.Canceled):
		return "interrupted"
	}
	return err.Error()
}

// ErrUnhealthy is the failure of `gabion status --check`.
var ErrUnhealthy = errors.New("the cluster is not healthy")

// withTarget completes the backup commands in a message with the flags by which cmd reached its
// target. The packages that suggest them do not know those flags. It is not for usage errors, where
// an invalid URL may hold a password.
func withTarget(cmd *cobra.Command, message string) string {
	var words []string
	for _, name := range []string{"target", "endpoint", "region", "addressing", "ca-file", "credentials-file", "key-file"} {
		if f := cmd.Flags().Lookup(name); f != nil && f.Value.String() != "" {
			words = append(words, "--"+name, text.ShellWord(f.Value.String()))
		} else if name == "target" {
			return message
		}
	}
	return strings.ReplaceAll(message, "--target TARGET`", strings.Join(words, " ")+"`")
}
