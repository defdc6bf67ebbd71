package text

import (
	"regexp"
	"strings"
)

var plainWord = regexp.MustCompile(`^[-\pL\d_.,:/=@%+]+$`)

// ShellWord quotes an argument of a suggested command, if a shell needs that.
func ShellWord(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}
