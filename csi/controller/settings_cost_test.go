package controller

import (
	"fmt"
	"strings"
	"testing"
)

// Allocations stand for the CPU time, which depends on the machine's load.
func TestManyUnknownParametersAreCheap(t *testing.T) {
	const keys = 20000
	given := map[string]string{}
	for i := range keys {
		given[fmt.Sprint("unknown", i)] = "1"
	}
	allocations := testing.AllocsPerRun(1, func() {
		if _, err := storageClass.read(given); !strings.Contains(fmt.Sprint(err), fmt.Sprint(keys-maxProblems, " more")) {
			t.Errorf("got %v", err)
		}
	})
	if perKey := allocations / keys; perKey > 15 {
		t.Errorf("%.0f allocations for each key", perKey)
	}
}
