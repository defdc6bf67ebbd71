package daemons

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/doctor"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
)

const doctorHelp = `Check whether this host can run the node plugin (or attachd) and the server, and
print the remedy for each problem. Run it as the daemon would run: as the same
user, with the same limits, and in its container if it has one.

It changes nothing: it loads no module, creates no named file and contacts no
server. It is safe while Gabion runs.

Exit codes: 0 no error (there may be warnings), 1 an error, 2 usage error.`

// doctorView is the output of `gabion doctor`.
type doctorView struct {
	Errors   int64            `json:"errors"`
	Warnings int64            `json:"warnings"`
	Findings []doctor.Finding `json:"findings"`
}

// DoctorCommand returns `gabion doctor`.
func DoctorCommand(a *app.App) *cobra.Command {
	var c doctor.Config
	var role string
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Check whether this host can run Gabion",
		Long:  doctorHelp,
		Example: `  gabion doctor --role node
  gabion doctor --role server --data /var/lib/gabion --disk /disks/1,/disks/2`,
		Args: cobra.NoArgs,
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			c.Node, c.Server, c.Tuning = role != "server", role != "node", a.Tuning
			return runDoctor(ctx, a, c)
		}),
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.Var(app.NewChoice(&role, "all", "node", "server"), "role", "what this host runs: node attaches volumes, and server stores them")
	f.StringVar(&c.Data, "data", "", "the server's --data `DIR`")
	f.StringSliceVar(&c.Disks, "disk", nil, "the server's --disk `PATH[,...]`")
	f.StringVar(&c.State, "state", app.DefaultState, "the node plugin's --state `DIR`")
	return cmd
}

func runDoctor(ctx context.Context, a *app.App, c doctor.Config) error {
	switch {
	case !c.Server && (c.Data != "" || len(c.Disks) > 0):
		return process.Usagef("--data and --disk require --role server or --role all")
	case c.State == "" || slices.Contains(c.Disks, ""):
		return process.Usagef("--state and --disk take no empty path")
	}
	for i, path := range c.Disks {
		c.Disks[i] = filepath.Clean(path)
	}
	findings, err := doctor.Run(ctx, c)
	if err != nil {
		return err
	}
	v := doctorView{Findings: findings}
	for _, f := range findings {
		switch f.Status {
		case doctor.Error:
			v.Errors++
		case doctor.Warning:
			v.Warnings++
		}
	}
	if err := a.Print(v, v.fill); err != nil || v.Errors == 0 {
		return err
	}
	return fmt.Errorf("this host is not ready: %s", text.Count(v.Errors, "error"))
}

func (v doctorView) fill(t *app.Table) {
	t.Row("STATUS", "CHECK", "FINDING")
	for _, f := range v.Findings {
		t.Row(string(f.Status), strings.TrimSpace(f.Check+" "+text.Quote(f.Object)), f.Message)
		if f.Remedy != "" {
			t.Line("\t\tRemedy: " + f.Remedy)
		}
	}
	t.Line(fmt.Sprintf("\n%s, %s.", text.Count(v.Errors, "error"), text.Count(v.Warnings, "warning")))
}
