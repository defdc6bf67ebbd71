// Package fsfeature names the features of the file systems that Gabion makes. The defaults of mkfs
// change between releases, and another host may have to mount or repair the result. These features
// all exist in Linux 5.10, xfsprogs 5.10 and e2fsprogs 1.46.
package fsfeature

import "strings"

// Ext4 is the argument of mkfs.ext4 -O. "none" discards the features of mke2fs.conf.
const Ext4 = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg," +
	"sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum"

// XFS returns the flags for the mkfs.xfs that prints usage when it has no arguments. That program
// refuses a feature that it does not know, even to turn it off. With rmapbt, reflinks fail long
// before the file system is full.
func XFS(usage string) []string {
	flags := []string{"-m", "crc=1,finobt=1,reflink=1,rmapbt=0", "-i", "sparse=1", "-n", "ftype=1"}
	for _, f := range []struct{ section, name, value string }{
		{"-m", "bigtime", "1"}, {"-m", "inobtcount", "1"}, {"-m", "metadir", "0"},
		{"-i", "nrext64", "0"}, {"-i", "exchange", "0"}, {"-n", "parent", "0"},
	} {
		if strings.Contains(usage, f.name+"=") {
			flags = append(flags, f.section, f.name+"="+f.value)
		}
	}
	return flags
}
