package main

import (
	"fmt"
	"io/fs"
	"regexp"
	"strings"
)

// lastMessages is the number of messages that are reported for each test.
const lastMessages = 25

var messageStart = regexp.MustCompile(`^ +\w+\.go:\d+: |^panic: `)

// failures lists the failed tests with the first line of each of their last messages. The other
// lines are mostly server logs, in which a failed assertion is hard to find.
func failures(results fs.FS) (string, error) {
	var report strings.Builder
	messages := map[test][]string{}
	err := readEvents(results, func(t test, e event) {
		switch {
		case e.Action == "run": // another tier may have run the test before
			delete(messages, t)
		case messageStart.MatchString(e.Output):
			messages[t] = append(messages[t], strings.TrimSpace(e.Output))
		case e.Action == "fail":
			fmt.Fprintf(&report, "\n=== failed: %v\n", t)
			for _, message := range messages[t][max(0, len(messages[t])-lastMessages):] {
				fmt.Fprintf(&report, "    %.300s\n", message)
			}
		}
	})
	return report.String(), err
}
