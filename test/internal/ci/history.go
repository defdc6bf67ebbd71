package main

import (
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
)

// recent is how much older than HEAD a commit may be and still count. CI tests only the last commit
// of a batch, and is not told where the batch began.
const recent = 4 * 60 * 60

const trailer = "CI-Tier"

// trailerLine is more lenient than git, which finds trailers only in the last paragraph.
var trailerLine = regexp.MustCompile(`(?im)^[ \t]*` + trailer + `s?:(.*)$`)

type commit struct {
	hash  string
	tiers []string // the words of its trailers
	files []string
}

// recentCommits returns the commits after base, or the recent ones if base is empty.
func recentCommits(root, base string) (commits []commit, err error) {
	span := base + "..HEAD"
	if base == "" {
		date, err := describeHead(root, "%ct")
		if err != nil {
			return nil, err
		}
		newest, err := strconv.ParseInt(date, 10, 64)
		if err != nil {
			return nil, err
		}
		span = fmt.Sprint("--max-age=", newest-recent)
	}
	log, err := output(root, "git", "log", "--format=%x00%h%x00%B%x00", "--name-only", "--no-renames",
		"--no-show-signature", "--diff-merges=first-parent", span, "--")
	for fields := strings.Split(log, "\x00")[1:]; len(fields) >= 3; fields = fields[3:] {
		c := commit{hash: fields[0], files: strings.FieldsFunc(fields[2], func(r rune) bool { return r == '\n' })}
		for _, line := range trailerLine.FindAllStringSubmatch(fields[1], -1) {
			c.tiers = append(c.tiers, strings.Fields(strings.ReplaceAll(line[1], ",", " "))...)
		}
		commits = append(commits, c)
	}
	return commits, err
}

// readSeed returns the given number, or else one from HEAD's hash, as .ci/run does.
func readSeed(root, given string) (uint64, error) {
	if given == "" {
		hash, err := describeHead(root, "%h")
		if err != nil {
			return 0, err
		}
		return strconv.ParseUint(hash, 16, 64)
	}
	seed, err := strconv.ParseUint(given, 10, 63)
	if err != nil {
		return 0, fmt.Errorf("CI_SEED must be a decimal number: %w", err)
	}
	return seed, nil
}

func describeHead(root, format string) (string, error) {
	return output(root, "git", "log", "-1", "--no-show-signature", "--abbrev=7", "--format=format:"+format)
}

func output(dir, program string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", program, args[0], err, stderr.String())
	}
	return string(out), nil
}
