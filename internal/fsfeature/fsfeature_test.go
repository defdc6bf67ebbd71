package fsfeature

import (
	"strings"
	"testing"
)

func TestXFSNamesOnlyWhatMkfsKnows(t *testing.T) {
	const always = "-m crc=1,finobt=1,reflink=1,rmapbt=0 -i sparse=1 -n ftype=1"
	for usage, more := range map[string]string{
		"[-m crc=0|1,rmapbt=0|1,reflink=0|1]":                                "",
		"[-m inobtcount=0|1,bigtime=0|1]":                                    " -m bigtime=1 -m inobtcount=1",
		"[-m metadir=0|1] [-i nrext64=0|1,\n exchange=0|1] [-n parent=0|1]]": " -m metadir=0 -i nrext64=0 -i exchange=0 -n parent=0",
	} {
		if got := strings.Join(XFS(usage), " "); got != always+more {
			t.Errorf("%q: got %q", usage, got)
		}
	}
}
