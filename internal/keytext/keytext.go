// Package keytext finds the bytes of a key or passphrase that its owner cannot see, and that a copy
// on paper or in a password manager would therefore lack. It is pure.
package keytext

import (
	"strings"
	"unicode"
	"unicode/utf8"
)

// Invisible names the kind of a key's invisible bytes, such as "a carriage return", without
// revealing the key. It returns "" if there are none, or if the key is binary. The caller has
// removed the final line ends. Others are allowed, because base64 wraps its output.
func Invisible(key string) string {
	switch {
	case isUTF16(key):
		return "the encoding UTF-16"
	case !isText(key):
		return ""
	case strings.Contains(key, "\r"):
		return "a carriage return"
	case strings.TrimSpace(key) != key || strings.Contains(key, " \n"):
		return "a blank line, or white space at its start or at the end of a line"
	case strings.ContainsFunc(key, isHidden):
		return "a tab, a byte order mark, or a control, no-break or zero-width character"
	}
	return ""
}

// Hint returns a remark to follow "wrong key" if the key has invisible bytes, and otherwise "".
func Hint(key string) string {
	if found := Invisible(key); found != "" {
		return ", perhaps because of its invisible bytes (" + found + ")"
	}
	return ""
}

func isHidden(r rune) bool {
	return r != '\n' && !unicode.IsPrint(r) || unicode.In(r, unicode.Variation_Selector, unicode.Other_Default_Ignorable_Code_Point)
}

// isText tolerates one stray byte in 20, such as a final NUL or a letter of Latin-1. A shorter key
// may have one too, but only a NUL or a Ctrl-Z, or too many random keys would pass. A few in a
// million random keys of 16 bytes are refused, and practically none of 32.
func isText(key string) bool {
	stray := 0
	for _, r := range key {
		if r == utf8.RuneError || unicode.IsControl(r) && !isPlain(r) {
			if len(key) < 20 && r != 0 && r != '\x1a' {
				return false
			}
			stray++
		}
	}
	return stray <= max(1, len(key)/20)
}

func isPlain(r rune) bool { return r >= ' ' && r <= '~' || r == '\t' || r == '\r' || r == '\n' }

// isUTF16 wants more evidence than a byte order mark, with which a random key may start.
func isUTF16(key string) bool {
	var little, big int
	for i := 0; i+1 < len(key); i += 2 {
		a, b := rune(key[i]), rune(key[i+1])
		if isPlain(b<<8 | a) {
			little++
		}
		if isPlain(a<<8 | b) {
			big++
		}
	}
	marked := strings.HasPrefix(key, "\xff\xfe") || strings.HasPrefix(key, "\xfe\xff")
	plain := max(little, big)
	return plain >= 2 && (marked || plain == len(key)/2)
}
