package app

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Argument names a volume in a suggested command: by its name if that is safe to paste, or else by
// its id.
func Argument(v *metapb.Volume) string {
	if name := v.GetName(); text.ShellWord(name) == name && !strings.HasPrefix(name, "-") {
		return name
	}
	return v.GetId()
}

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
