package app

import (
	"bufio"
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Confirmation is the question that a command asks before it gives up data.
type Confirmation struct {
	Warning     string   // what is at stake, as a clause
	What        string   // what the user must type, such as "the volume's name"
	Placeholder string   // of --yes, such as NAME
	Answers     []string // the accepted answers; messages show the first
}

// VolumeConfirmation asks for a volume's name, and also accepts its claim.
func VolumeConfirmation(v *metapb.Volume, warning string) Confirmation {
	return Confirmation{warning, "the volume's name", "NAME", []string{v.GetName(), cmp.Or(v.GetClaim().Text(), v.GetName())}}
}

// Confirm requires an accepted answer: the value of --yes, or else a line from the terminal. It reads
// no other input, because the input of a script is meant for other commands, and may never end.
func (a *App) Confirm(c Confirmation, yes string) error {
	answer := yes
	if answer == "" && process.IsTerminal(os.Stdin) && process.IsTerminal(a.Err) {
		fmt.Fprintf(a.Err, "Warning: %s. Type %s to continue: ", c.Warning, c.What)
		line, err := bufio.NewReader(os.Stdin).ReadString('\n')
		if err != nil {
			fmt.Fprintln(a.Err) // no echo has ended the line, and an error needs its own
		}
		answer = strings.TrimRight(line, "\r\n")
	}
	switch {
	case answer == "":
		return fmt.Errorf("%w: %s; no confirmation was given, so nothing was changed: to continue, add --yes %s", block.ErrPrecondition, c.Warning, c.Placeholder)
	case !slices.Contains(c.Answers, answer):
		return fmt.Errorf("%w: the confirmation must be %s, not %s: nothing was changed", block.ErrPrecondition, text.Quote(c.Answers[0]), text.Quote(answer))
	}
	return nil
}
