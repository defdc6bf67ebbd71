package controller

import (
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestClassesRefuseAmbiguousSpellings(t *testing.T) {
	for _, c := range []class{storageClass, attributesClass} {
		for _, bad := range [][3]string{{"snapshotSchedule", "1M", "@monthly"}, {"backupSchedule", " @every 3M", "@monthly"}} {
			if _, err := c.read(map[string]string{bad[0]: bad[1]}); !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), "write "+bad[2]) {
				t.Errorf("%s %q: %v", bad[0], bad[1], err)
			}
		}
		s, err := c.read(map[string]string{"snapshotSchedule": "@Daily", "backupSchedule": "None", "throughput": " 1GIB/S", "iops": "Unlimited"})
		if err != nil || s["snapshotSchedule"] != "@daily" || s["throughput"] != "1GiB/s" {
			t.Errorf("got %v, %v", s, err)
		}
	}
}
