package main

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestRecentCommits(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	git := func(args ...string) { testkit.Must(output(dir, "git", args...)) }
	record := func(age int, message string) {
		t.Setenv("GIT_COMMITTER_DATE", fmt.Sprint(1_700_000_000-age, " +0000"))
		git("-c", "user.name=A", "-c", "user.email=a@example.com", "commit", "--allow-empty", "-m", message)
	}
	git("init")
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "old"), []byte("text"), 0o600))
	git("add", "old")
	record(recent+1, "add\n\nCI-Tier: expired")
	git("mv", "old", "new name")
	record(recent, "move\n\nCI-Tier: a, b:x+y\n\nci-tiers: c")
	record(0, "mention CI-Tier: in a sentence")

	for base, want := range map[string]string{
		"": `[] []; ["a" "b:x+y" "c"] ["new name" "old"]; `, "HEAD~": "[] []; ", "HEAD": "",
	} {
		got := ""
		for _, c := range testkit.Must(recentCommits(dir, base)) {
			got += fmt.Sprintf("%q %q; ", c.tiers, c.files)
		}
		if got != want {
			t.Errorf("base %q: got %s, want %s", base, got, want)
		}
	}
	if _, err := recentCommits(dir, "typo"); err == nil {
		t.Error("an unknown base is accepted")
	}
}
