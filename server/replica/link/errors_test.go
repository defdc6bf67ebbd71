package link

import (
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Every sentinel that block declares has a row, and comes back as itself.
func TestEverySentinelHasARow(t *testing.T) {
	rows, numbers := map[string]bool{}, map[uint16]bool{}
	for _, s := range statuses {
		rows[s.err.Error()] = true
		numbers[s.status] = true
		status, text := statusOf(fmt.Errorf("write volume x: %w: why", s.err))
		if err := errorOf(status, []byte(text)); !errors.Is(err, s.err) || err.Error() != "write volume x: "+s.err.Error()+": why" {
			t.Errorf("%v came back as %v", s.err, err)
		}
	}
	file, err := parser.ParseFile(token.NewFileSet(), "../../../internal/block/errors.go", nil, 0)
	testkit.Check(t, err)
	found := 0
	ast.Inspect(file, func(n ast.Node) bool {
		if call, ok := n.(*ast.CallExpr); ok {
			text, err := strconv.Unquote(call.Args[0].(*ast.BasicLit).Value)
			testkit.Check(t, err)
			if found++; !rows[text] {
				t.Errorf("the sentinel %q has no row", text)
			}
		}
		return true
	})
	if found != len(rows) || found != len(numbers) || numbers[0] {
		t.Errorf("%d sentinels, %d rows, %d numbers", found, len(rows), len(numbers))
	}
}
