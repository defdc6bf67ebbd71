package manual

import (
	"go/scanner"
	"go/token"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var (
	quotation    = regexp.MustCompile(`"([^"\n]+)"`)
	messageTable = regexp.MustCompile(`(?m)^\| Message \|.*\n((?:\|.*\n)+)`)
	firstCell    = regexp.MustCompile("(?m)^\\| `([^`]+)`")
	// notCurrent matches tests, fakes, and the event texts that are kept only to replay old logs.
	notCurrent = regexp.MustCompile(`_test\.go$|test/`)
)

// stringLiterals returns the strings in Go source. Literals joined by + count as one.
func stringLiterals(t *testing.T, name string) []string {
	t.Helper()
	source := []byte(read(t, name))
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile(name, -1, len(source)), source, nil, 0)
	var literals []string
	var last, beforeLast token.Token
	for last != token.EOF {
		_, kind, quoted := s.Scan()
		if kind == token.STRING {
			text, err := strconv.Unquote(quoted)
			if err != nil {
				t.Fatalf("%s: %s: %v", name, quoted, err)
			}
			if last == token.ADD && beforeLast == token.STRING {
				literals[len(literals)-1] += text
			} else {
				literals = append(literals, text)
			}
		}
		last, beforeLast = kind, last
	}
	return literals
}

// productMessages returns the texts that the binary and the chart's scripts can print. Comments
// are left out, because they may still quote a message that has changed.
func productMessages(t *testing.T) []string {
	t.Helper()
	var messages []string
	for _, name := range files(t, `^(cmd|csi|internal|nbd|raft|server)/.*\.go$`) {
		if !notCurrent.MatchString(name) {
			messages = append(messages, stringLiterals(t, name)...)
		}
	}
	for _, name := range files(t, `^deploy/helm/.*\.sh$`) {
		for line := range strings.Lines(read(t, name)) {
			if !strings.HasPrefix(strings.TrimSpace(line), "#") {
				messages = append(messages, line)
			}
		}
	}
	return messages
}

// tabulatedMessages returns the messages in the tables of a page whose first column is "Message".
func tabulatedMessages(markdown string) []string {
	var messages []string
	for _, rows := range captures(messageTable, markdown) {
		messages = append(messages, captures(firstCell, rows)...)
	}
	return messages
}

func TestQuotedMessages(t *testing.T) {
	messages := productMessages(t)
	for _, page := range files(t, manualPage) {
		quotes := tabulatedMessages(read(t, page))
		if page == "docs/troubleshooting.md" {
			if quotes = append(quotes, captures(quotation, prose(read(t, page)))...); len(quotes) == 0 {
				t.Errorf("%s quotes no message", page)
			}
		}
		for _, quote := range quotes {
			if !slices.ContainsFunc(messages, regexp.MustCompile(elided(quote)).MatchString) {
				t.Errorf("%s quotes %q, which no message of the product contains", page, quote)
			}
		}
	}
}
