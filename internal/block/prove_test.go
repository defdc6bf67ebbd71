package block

import (
	"fmt"
	"slices"
	"testing"
)

// holding returns the evidence of disks that have l as their current record.
func holding(l *Layout, letters string) (found []Evidence) {
	for _, d := range disks(letters) {
		found = append(found, Evidence{Disk: d, Layout: l, Current: true, Content: l.Generation})
	}
	return found
}

func stamped(found []Evidence) []Evidence {
	for i := range found {
		found[i].Stamp++
	}
	return found
}

// tell lists each group as: standing, in-sync disks, stale disks, needed disks.
func tell(p Proof) (text string) {
	letters := func(list []DiskID) (s string) {
		for _, d := range list {
			s += string(d.UUID[:1])
		}
		return s
	}
	for _, r := range p.ExtentGroups {
		text += fmt.Sprintf("%s %s/%s/%s; ", r.Standing, letters(r.InSync), letters(r.Stale), letters(r.Needs))
	}
	return text + fmt.Sprint("complete ", p.Complete)
}

func TestProve(t *testing.T) {
	all, left, spread := layoutOf(1, "", "abc"), layoutOf(2, "c", "abc"), layoutOf(1, "", "ab", "cd")
	joining, moving := layoutOf(3, "c", "abc"), layoutOf(2, "", "a", "a", "a")
	joining.Replicas[2].Resyncing = true
	moving.Target = LayoutTarget{disks("b")[0], 1, 1}
	moving.Replicas = append(moving.Replicas, LayoutReplica{Disk: moving.Target.Disk})
	batch := *moving
	batch.Target.Last++
	reopened := layoutOf(1, "a", "abc")
	reopened.Generation++
	c := disks("c")[0]
	for name, k := range map[string]struct {
		found []Evidence
		want  string
	}{
		"nothing":                  {nil, "complete false"},
		"format 1":                 {[]Evidence{{Disk: c, Content: 9}}, "complete false"},
		"all in sync":              {holding(all, "abc"), "proven abc//; complete true"},
		"c may have carried on":    {holding(all, "ab"), "unproven ab//c; complete false"},
		"c alone is not told":      {holding(all, "c"), "unproven c//ab; complete false"},
		"c is stale":               {slices.Concat(holding(all, "c"), holding(left, "ab")), "proven ab/c/; complete true"},
		"only b was told yet":      {slices.Concat(holding(all, "a"), holding(left, "b")), "proven ba//; complete true"},
		"c is out and absent":      {holding(left, "ab"), "proven ab//; complete true"},
		"only the stale disk":      {holding(left, "c"), "unproven /c/ab; complete false"},
		"c may have joined":        {holding(joining, "ab"), "unproven ab//c; complete false"},
		"c has not carried on":     {holding(joining, "abc"), "proven ab/c/; complete true"},
		"a group may have moved":   {holding(moving, "a"), "proven a//; unproven a//b; proven a//; complete false"},
		"a batch may have moved":   {holding(&batch, "a"), "proven a//; unproven a//b; unproven a//b; complete false"},
		"it has not moved on":      {holding(moving, "ab"), "proven a//; proven a//; proven a//; complete true"},
		"a group has no disk":      {holding(spread, "ab"), "proven ab//; missing //cd; complete false"},
		"generation before serial": {slices.Concat(holding(left, "a"), holding(reopened, "bc")), "proven bc/a/; complete true"},
		"a was rolled back":        {append(holding(all, "a"), stamped(holding(all, "bc"))...), "proven bc/a/; complete true"},
		"c has no record":          {append(holding(all, "ab"), Evidence{Disk: c, Content: 5}), "unproven abc//c; complete false"},
		"an older server used c":   {append(holding(all, "ab"), Evidence{Disk: c, Layout: all, Content: 6}), "unproven cab//c; complete false"},
		"c was rolled back": {
			append(holding(all, "ab"), Evidence{Disk: c, Layout: all, Current: true, Content: 4}), "unproven ab/c/c; complete false",
		},
		"the metadata forgot a group": {
			slices.Concat(holding(layoutOf(1, "", "ab", "b"), "b"), holding(layoutOf(2, "", "ab"), "a")), "proven ab//; complete false",
		},
	} {
		if got := tell(Prove(k.found)); got != k.want {
			t.Errorf("%s: %q, want %q", name, got, k.want)
		}
	}
}
