package backup

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

// checkFileSystem is the advice for an image or a volume that lacks some ranges.
const checkFileSystem = "check its file system before you use it"

// addIncompleteFlag adds the flag that lets a command skip damaged ranges.
func addIncompleteFlag(cmd *cobra.Command, allow *bool) {
	cmd.Flags().BoolVar(allow, "allow-incomplete", false, "skip damaged ranges instead of stopping; if there are any, list them and exit with 1")
}

// printResult prints what a command made. If that lacks some ranges, it lists them and returns an
// error that names the result and ends with the advice.
func printResult(a *app.App, v any, line string, missing backup.Ranges, name, advice string) error {
	err := a.Print(v, func(t *app.Table) {
		t.Line(line)
		if len(missing) > 0 {
			t.Row("OFFSET", "LENGTH", "PROBLEM")
		}
		for _, r := range missing {
			t.Row(fmt.Sprint(r.Offset), fmt.Sprint(r.Length), "missing")
		}
	})
	if err != nil || missing == nil {
		return err
	}
	return fmt.Errorf("%w: %s lacks %v, and has zeros there: %s", block.ErrCorrupt, name, missing, advice)
}
