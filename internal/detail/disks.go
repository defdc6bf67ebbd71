package detail

// Vacant is the key of the reason why the successor of a disk is not there yet.
const Vacant = "vacant"
