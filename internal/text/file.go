package text

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/gabion-storage/gabion/internal/block"
)

// Normalize converts a file that a user has saved to UTF-8, with LF line endings and no byte order
// marks. Windows PowerShell writes UTF-16 when it redirects a command's output, and concatenated
// files have a mark at each joint. A secret key must not pass through it, because every byte counts.
func Normalize(file []byte) string {
	decoded, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), file) // invalid UTF-16 becomes U+FFFD
	return strings.NewReplacer("\r\n", "\n", "\r", "\n", "\ufeff", "").Replace(string(decoded))
}

// ReadBytes returns the bytes of a file or a pipe of at most limit bytes. An error is a *fs.PathError.
func ReadBytes(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, limit+1))
	if int64(len(data)) > limit {
		return nil, &fs.PathError{Op: "read", Path: path, Err: fmt.Errorf("it is larger than %s", block.FormatSize(limit))}
	}
	return data, err
}

// ReadFile is ReadBytes followed by Normalize.
func ReadFile(path string, limit int64) (string, error) {
	data, err := ReadBytes(path, limit)
	return Normalize(data), err
}

// ReadRegularFile is ReadFile for a caller that must not wait for the writer of a pipe.
func ReadRegularFile(path string, limit int64) (string, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		problem := "it is not a regular file"
		if info.IsDir() {
			problem = "it is a directory, not a regular file"
		}
		return "", &fs.PathError{Op: "read", Path: path, Err: errors.New(problem)}
	}
	return ReadFile(path, limit)
}
