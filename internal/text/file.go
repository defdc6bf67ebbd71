package text

import (
	"encoding/binary"
	"strings"
	"unicode/utf16"
)

// Normalize converts a file that a user has saved to UTF-8, with LF line endings and no byte-order
// mark. Windows PowerShell writes UTF-16 when it redirects a command's output.
func Normalize(file []byte) string {
	const mark = '\ufeff'
	content := string(file)
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		if len(file) >= 2 && len(file)%2 == 0 && order.Uint16(file) == mark {
			units := make([]uint16, len(file)/2)
			for i := range units {
				units[i] = order.Uint16(file[2*i:])
			}
			content = string(utf16.Decode(units))
		}
	}
	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(strings.TrimPrefix(content, string(mark)))
}
