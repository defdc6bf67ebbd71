package cli

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestSlipsGetTheRightSuggestion(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"volume craete db --size 10GiB":  "did you mean create?",
		"volumes create db --size 10GiB": "did you mean volume?",
		"volume expand db --size 20GiB":  "did you mean resize?",
		"volume get db":                  "did you mean show?",
		"volume lsit":                    "did you mean list?",
		"node delete n1":                 "did you mean remove?",
		"list":                           "did you mean `gabion volume list` or `gabion snapshot list` or",
		"completion bsh":                 "did you mean bash or zsh?",
		"get volumes":                    "did you mean `gabion volume list`?",
		"create volume db --size 1GiB":   "did you mean `gabion volume create`?",
		"volume attach db --device":      "did you mean `gabion attach`?",
		"volume clone a b":               "--from VOLUME",
		"snapshot restore db monday":     "`gabion snapshot revert VOLUME SNAPSHOT`",
		"snapshot undelete db":           "unknown command \"gabion snapshot undelete\"\n",
		"node undrain n1":                "did you mean drain --undo?",
		"credentials unrevoke node:a":    "did you mean revoke --undo?",
		"rebalance unpause":              "did you mean resume?",
		"volume xyz":                     "unknown command \"gabion volume xyz\"\n",

		"volume create db --sise 1GiB": "did you mean --size?",
		"volume create db -size 1GiB":  "did you mean --size?",
		"status --servers a":           "did you mean --server?",
		"status --xyz":                 "unknown flag: --xyz\n",

		"volume create db --size 10 GiB":              "the unit is missing",
		"volume create db --size 4096 MiB":            "the unit of --size without a space",
		"volume set db --throughput 100 MB/s":         "the unit of --throughput without a space",
		"volume set db --snapshot-schedule 0 2 1 1 1": "quote a schedule",
		"volume create db --encrypted false":          "write --encrypted=false",
		"volume resize db 20GiB":                      "did you mean --size 20GiB?",
		"volume resize a b":                           "one volume at a time",
		"volume move db n2":                           "did you mean --to n2?",
		"snapshot list db":                            "did you mean --volume db?",
		"node list n1":                                `unexpected argument "n1": gabion node list`,
		"metadata backup":                             "missing argument: gabion metadata backup FILE",
	} {
		if code, _, errs := new(fakeService).gabion(t, strings.Fields(line)...); code != 2 || !strings.Contains(errs, want) {
			t.Errorf("%s: exit %d, %swant %s", line, code, errs, want)
		}
	}
}

func TestFlagsShareTheirSpellings(t *testing.T) {
	t.Parallel()
	checked := 0
	eachCommand(func(cmd *cobra.Command) {
		for _, flags := range []*pflag.FlagSet{cmd.LocalFlags(), cmd.InheritedFlags()} {
			flags.VisitAll(func(f *pflag.Flag) {
				var same []string
				switch kind := strings.ToLower(f.Value.Type()); {
				case kind == "duration":
					if same = []string{"180h", "7d12h", "1w12h", "7.5d"}; f.Value.Set("1M") == nil {
						t.Errorf("%s --%s takes 1M", cmd.CommandPath(), f.Name)
					}
				case kind == "bool", kind == "true|false", kind == "false|true":
					same = []string{"true", "yes", "On"}
				case f.Name == "server", f.Name == "join":
					same = []string{"n1:7400,[::1]:7400,n2:1", "n1,::1,n2:1", "n1,[::1],n2:1"}
				case f.Name == "iops":
					same = []string{"5000", "5k"}
				case strings.HasSuffix(f.Name, "-schedule"):
					same = []string{"0 2 * * 6,0", "0 2 * * sat-sun"}
				}
				var values []string
				for _, text := range same {
					if err := f.Value.Set(text); err != nil {
						t.Errorf("%s --%s %s: %v", cmd.CommandPath(), f.Name, text, err)
					}
					values, checked = append(values, f.Value.String()), checked+1
				}
				if len(slices.Compact(values)) > 1 {
					t.Errorf("%s --%s: %q mean %q", cmd.CommandPath(), f.Name, same, values)
				}
			})
		}
	})
	if checked < 100 {
		t.Errorf("only %d spellings were tried", checked)
	}
}

func TestCompletionOfFlags(t *testing.T) {
	t.Parallel()
	c := &fakeService{
		nodes: []*metapb.Node{{Name: "n1"}},
		list: func(r *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
			return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{{Name: app.Choose(r.GetSnapshots(), "monday", "db")}}}, nil
		},
		watch: func(_ *metapb.WatchRequest, s grpc.ServerStreamingServer[metapb.Event]) error {
			for i, kind := range []string{"NodeUp", "NodeDown", "NodeUp"} {
				s.Send(&metapb.Event{Index: uint64(i + 1), Type: kind})
			}
			return nil
		},
	}
	server := "--server=" + c.serve(t)
	// The last word is cobra's directive: 4 offers no files, and 0 does.
	for line, want := range map[string]string{
		"volume create a --from=":       "db monday :4",
		"snapshot list --volume=":       "db :4",
		"volume move db --to=":          "n1 :4",
		"events --type=":                "NodeDown NodeUp :4",
		"events --type=A,":              "A,NodeDown A,NodeUp :4",
		"volume create a --durability=": "flush write-through :4",
		"status --output=":              "table json :4",
		"volume create a --size=":       ":4",
		"metadata recover --from=":      ":0",
	} {
		_, out, _ := gabion(t, append([]string{"__complete", server}, strings.Fields(line)...)...)
		if got := strings.Join(strings.Fields(out), " "); got != want {
			t.Errorf("%s: got %q, want %q", line, got, want)
		}
	}
}

func TestHelpPrintsSwitchesWithoutValues(t *testing.T) {
	t.Parallel()
	eachCommand(func(cmd *cobra.Command) {
		if usage := cmd.UsageString(); !strings.Contains(usage, "--help ") || strings.Contains(usage, "[=true|false]") {
			t.Errorf("the help of %s is:\n%s", cmd.CommandPath(), usage)
		}
	})
}

func TestEveryCommandIsInAGroupOfTheHelp(t *testing.T) {
	t.Parallel()
	root := rootCommand(&app.App{})
	root.InitDefaultHelpCmd()
	for _, cmd := range root.Commands() {
		if !cmd.Hidden && !root.ContainsGroup(cmd.GroupID) {
			t.Errorf("%s is in no group", cmd.CommandPath())
		}
	}
	for _, group := range root.Groups() {
		if !strings.Contains(root.UsageString(), "\n"+group.Title+"\n  ") {
			t.Errorf("the help lists no command under %q", group.Title)
		}
	}
}
