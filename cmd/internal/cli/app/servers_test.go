package app

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// serverFiles maps a file's content to its servers, or to "" if it is refused.
var serverFiles = map[string]string{
	"n1,n2:1\n": "n1:7400,n2:1", "\ufeff# a, b\r\n n1 , n2:1 # c\r\n\r\n": "n1:7400,n2:1", "n1\rn2\u00a0n3,": "n1:7400,n2:7400,n3:7400",
	"\xff\xfen\x001\x00\r\x00\n\x00": "n1:7400", "\xfe\xff\x00n\x001": "n1:7400",
	"10.0.0.1\tfd00::1 [fd00::2] [fd00::3]:1": "10.0.0.1:7400,[fd00::1]:7400,[fd00::2]:7400,[fd00::3]:1",

	"": "", "n1 7400": "", "n1:": "", ":7400": "", "n1:0": "", "10.0.0": "", "https://n1": "", "GABION_SERVER=n1:7400": "", "- n1": "",
	"servers: n1": "", `"n1:7400"`: "", "n1;n2": "", "n\x001\x00": "",
}

func TestParseServers(t *testing.T) {
	for content, want := range serverFiles {
		path := filepath.Join(t.TempDir(), "servers")
		testkit.Check(t, os.WriteFile(path, []byte(content), 0o600))
		if got, err := readServers(path); got != want || (err == nil) != (want != "") {
			t.Errorf("%q: got %q, %v; want %q", content, got, err, want)
		}
	}
}

func FuzzParseServers(f *testing.F) {
	for content := range serverFiles {
		f.Add(content)
	}
	f.Fuzz(func(t *testing.T, content string) {
		list, err := parseServers(content)
		if again, _ := parseServers(list); err == nil && (again != list || process.CheckServers("", list) != nil) {
			t.Errorf("%q is %q, which reads back as %q", content, list, again)
		}
	})
}

func TestDaemonsIgnoreTheServersFile(t *testing.T) {
	config := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", config)
	t.Setenv("GABION_SERVER", "")
	os.Mkdir(filepath.Join(config, "gabion"), 0o700)
	os.WriteFile(filepath.Join(config, "gabion", "servers"), []byte("n1"), 0o600)
	for name, want := range map[string]string{"status": "n1:7400", "csi": defaultServer, "attachd": defaultServer, "demo": defaultServer} {
		a := &App{Servers: defaultServer}
		if a.locateServer(&cobra.Command{Use: name}); a.Servers != want {
			t.Errorf("%s uses %s", name, a.Servers)
		}
	}
}
