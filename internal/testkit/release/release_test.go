package release

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const hash = "0123456789abcdef0123456789abcdef01234567"

func TestParseCommits(t *testing.T) {
	if got, err := ParseCommits("# comment\n\n " + hash + "\r\n"); err != nil || !slices.Equal(got, []string{hash}) {
		t.Errorf("got %q, %v", got, err)
	}
	for _, text := range []string{"", "# " + hash, hash[:7], "v1.0.0", hash + " comment"} {
		if _, err := ParseCommits(text); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}

func FuzzParseCommits(f *testing.F) {
	f.Add("# comment\n" + hash + "\n")
	f.Fuzz(func(t *testing.T, text string) {
		commits, err := ParseCommits(text)
		if (err == nil) != (len(commits) > 0) {
			t.Fatalf("got %q, %v", commits, err)
		}
		for _, c := range commits {
			if len(c) != len(hash) || strings.Trim(c, "0123456789abcdef") != "" {
				t.Errorf("%q is accepted", c)
			}
		}
	})
}

// newRepository returns an empty repository, and a function that runs git in it.
func newRepository(t *testing.T) (Tree, func(args ...string) string) {
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	repository := Tree(t.TempDir())
	git := func(args ...string) string {
		out, err := repository.run("git", append([]string{"-c", "user.name=test", "-c", "user.email=test@example.org"}, args...)...)
		testkit.Check(t, err)
		return strings.TrimSpace(out)
	}
	git("init")
	return repository, git
}

func TestBefore(t *testing.T) {
	repository, git := newRepository(t)
	var commits []string
	for _, file := range []string{"first", "second", "third"} {
		testkit.Check(t, os.WriteFile(repository.Path(file), nil, 0o600))
		git("add", file)
		git("commit", "-m", file)
		commits = append(commits, git("rev-parse", "HEAD"))
	}
	testkit.Check(t, os.MkdirAll(repository.Path("test/compat"), 0o700))
	testkit.Check(t, os.WriteFile(repository.Path("test/compat/releases.txt"), []byte(strings.Join(commits, "\n")), 0o600))
	for file, want := range map[string]string{"first": "", "second": commits[0], "third": commits[1], "absent": ""} {
		if got, err := Before(repository, file); got != want || (err != nil) != (want == "") {
			t.Errorf("before %s: got %q, %v, want %q", file, got, err, want)
		}
	}
}

func TestExtract(t *testing.T) {
	full, git := newRepository(t)
	shallow := Tree(t.TempDir())
	for _, content := range []string{"released", "current"} {
		testkit.Check(t, os.WriteFile(full.Path("file"), []byte(content), 0o600))
		git("add", "file")
		git("commit", "-m", content)
	}
	released := git("rev-parse", "HEAD~")
	git("clone", "--depth=1", "file://"+string(full), string(shallow))

	tree, err := Extract(full, released, t.TempDir())
	if content, _ := os.ReadFile(tree.Path("file")); err != nil || string(content) != "released" {
		t.Errorf("got %q, %v", content, err)
	}
	for _, c := range []struct {
		repository   Tree
		commit, want string
	}{
		{shallow, released, "git fetch --unshallow"},
		{full, hash, "not in this repository"},
		{tree, released, "must be a git clone"},
	} {
		if _, err := Extract(c.repository, c.commit, t.TempDir()); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
}
