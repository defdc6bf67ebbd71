package cli

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/cli/kubectl"
)

// A command would never receive a flag that has the name of one of the plugin's.
func TestKubectlHidesNoFlag(t *testing.T) {
	plugin := &cobra.Command{Use: "gabion"}
	kubectl.Parse(plugin, nil)
	for todo := rootCommand(&app.App{}).Commands(); len(todo) > 0; todo = append(todo[1:], todo[0].Commands()...) {
		todo[0].Flags().VisitAll(func(f *pflag.Flag) {
			if plugin.PersistentFlags().Lookup(f.Name) != nil && f.Name != "kubeconfig" { // of the chart's daemons
				t.Errorf("%s has --%s", todo[0].CommandPath(), f.Name)
			}
		})
	}
}

func FuzzKubectlLine(f *testing.F) {
	for _, line := range []string{"", "--context", "-ojson volume --in-pod=x import a -", "-- status", "-é --= help"} {
		f.Add(line)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if line, _ := kubectl.Parse(rootCommand(&app.App{}), strings.Split(text, " ")); line.Command == nil {
			t.Error("no command to report an error for")
		}
	})
}
