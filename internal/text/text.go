// Package text formats counts, lists and names for messages, and compares spellings. It is pure.
package text

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
)

// Count returns a number with a regular noun, such as "1 extent" or "2 extents".
func Count[N ~int | ~int32 | ~int64 | ~uint32 | ~uint64](n N, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprintf("%d %s", n, noun)
}

// FirstFew joins at most limit items, and counts the rest: "a, b and 3 more".
func FirstFew(items []string, limit int) string {
	if len(items) <= limit {
		return strings.Join(items, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(items[:limit], ", "), len(items)-limit)
}

// Abridge returns at most limit items, followed by rest if it omits any.
func Abridge(items []string, limit int, rest string) []string {
	if len(items) <= limit {
		return items
	}
	return append(items[:limit:limit], rest)
}

// Truncate returns at most limit bytes of s, as valid UTF-8.
func Truncate(s string, limit int) string { return strings.ToValidUTF8(s[:min(len(s), limit)], "") }

// Quote returns a name unchanged if it is a single printable word, otherwise quoted and escaped.
func Quote(name string) string {
	q := strconv.Quote(name)
	if q == `"`+name+`"` && !strings.ContainsFunc(name, unicode.IsSpace) {
		return name
	}
	return q
}

// JoinErrors formats errors on one line.
func JoinErrors(errs []error) string {
	var texts []string
	for _, err := range errs {
		texts = append(texts, err.Error())
	}
	return strings.Join(texts, "; ")
}

// EditDistance counts the insertions, deletions, replacements and swaps of adjacent bytes that
// turn a into b.
func EditDistance(a, b string) int {
	var older, previous []int
	for i := range len(a) + 1 {
		row := make([]int, len(b)+1)
		for j := range row {
			switch {
			case i == 0 || j == 0:
				row[j] = i + j
			case a[i-1] == b[j-1]:
				row[j] = previous[j-1]
			case i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1]:
				row[j] = 1 + min(older[j-2], previous[j], row[j-1])
			default:
				row[j] = 1 + min(previous[j-1], previous[j], row[j-1])
			}
		}
		older, previous = previous, row
	}
	return previous[len(b)]
}

var plainWord = regexp.MustCompile(`^[-\pL\d_.,:/=@%+]+$`)

// ShellWord quotes an argument of a suggested command, if a shell needs that.
func ShellWord(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

// Error returns an error that wraps a sentinel without repeating its text.
func Error(sentinel error, message string) error { return &reworded{sentinel, message} }

type reworded struct {
	sentinel error
	message  string
}

func (e *reworded) Error() string { return e.message }
func (e *reworded) Unwrap() error { return e.sentinel }
