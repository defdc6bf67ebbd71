package cli

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestErrorsAsJSON(t *testing.T) {
	t.Parallel()
	c := &fakeService{get: func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) {
		return nil, fmt.Errorf("%w: no volume \"a\nb\"", block.ErrNotFound)
	}}
	for _, test := range []struct {
		line, code, says string
		exit             int
	}{
		{"volume show db -o json", "not_found", "no volume \"a\nb\"", 1},
		{"rebalance -o json", "unsupported", "upgrade all servers", 1},
		{"volume create db -o json", "usage", "needs a size", 2},
		{"volume show -o json", "usage", "missing volume name", 2},
		{"volume missing -ojson", "usage", "unknown command", 2},
		{"missing --output=json", "usage", "unknown command", 2},
		{"status --missing -o json", "usage", "unknown flag", 2},
		{"status -x --output json", "usage", "unknown shorthand", 2},
		{"volume create db --size much -o json", "usage", "not a size", 2},
		{"-o json volume create db --size", "usage", "needs an argument", 2},
	} {
		exit, out, errs := c.gabion(t, strings.Fields(test.line)...)
		var got map[string]map[string]any
		if err := json.Unmarshal([]byte(errs), &got); err != nil || out != "" || strings.Count(errs, "\n") != 1 {
			t.Errorf("%s: %v\n%s%s", test.line, err, out, errs)
			continue
		}
		e := got["error"]
		if exit != test.exit || e["exit_code"] != float64(exit) || e["code"] != test.code || !strings.Contains(fmt.Sprint(e["message"]), test.says) {
			t.Errorf("%s: exit %d, %s", test.line, exit, errs)
		}
	}
}

func TestErrorsStayTextWithoutJSON(t *testing.T) {
	t.Parallel()
	for _, line := range []string{"status --missing", "status -o yaml", "status --missing -- -o json", "volume create db --size much --from -o json"} {
		if exit, _, errs := new(fakeService).gabion(t, strings.Fields(line)...); exit != 2 || !strings.HasPrefix(errs, "gabion: ") {
			t.Errorf("%s: exit %d, %s", line, exit, errs)
		}
	}
}
