# Starts a pod's server with the given flags. Its state is in DIRECTORY/data, and each directory in
# DIRECTORY/disks is a disk. TRUST is the mounted trust ConfigMap, and is unset without TLS.
# JOIN_ONLY forbids a bootstrap that would lack TLS although the values do not say insecure.
#
# A server with existing state restarts, and a new server joins the cluster. Only pod 0 bootstraps a
# cluster, and only when every other server reports that it is new too. Silence is not enough: it
# may be a network fault, and a second cluster would not know the first one's volumes.

trap exit TERM # PID 1 of a container ignores SIGTERM otherwise
shopt -s nullglob

# new succeeds if the given server is new and waiting for a cluster to join.
new() {
	{ printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && grep -q 'no server of --join has answered yet' <&3; } 3<>"/dev/tcp/$1/7480"
}

# exists succeeds if there is a cluster to join.
exists() {
	if [[ ${TRUST:-} ]]; then
		[[ -s $TRUST/cluster ]]
	else
		gabion --server "$SERVERS" --timeout 5s status >/dev/null 2>&1
	fi
}

# listens succeeds if the given host and port accept a connection.
listens() {
	timeout 5 bash -c ': <>"/dev/tcp/$0/$1"' "$@"
}

# others lists the other pods that are unreachable or not new. It adds running servers that are not
# new: an older or external server has a cluster, but does not publish it.
others() {
	for member in $MEMBERS; do
		[[ $member == "$POD_NAME".* ]] || new "$member" 2>/dev/null || echo "$member"
	done
	[[ ${TRUST:-} ]] || return 0
	local servers=${SERVERS//[][]/} # without the brackets of IPv6
	for server in ${servers//,/ }; do
		if listens "${server%:*}" "${server##*:}" && ! new "${server%:*}"; then
			echo "$server"
		fi 2>/dev/null
	done
}

set -- --data="$DIRECTORY/data" "$@"
for disk in "$DIRECTORY"/disks/*/; do
	set -- --disk="${disk%/}" "$@"
done

if [[ ${JOIN_ONLY:-} ]]; then
	echo "The chart value 'servers' is set, so this server only joins, without TLS. To bootstrap, set tls.externalServers or insecure." >&2
elif [[ $POD_NAME == *-0 && ! -e $DIRECTORY/data/raft/identity.json ]]; then
	while :; do
		if exists; then
			[[ -z ${TRUST:-} ]] || echo "Joining the published cluster. If it was erased, empty the trust ConfigMap and delete this pod." >&2
			exec gabion server --join="$SERVERS" "$@"
		fi
		missing=$(others)
		[[ $missing ]] || exec gabion server --bootstrap "$@"
		echo "The cluster is bootstrapped when all servers are running and new. Waiting for:" $missing >&2
		sleep 2
	done
fi
exec gabion server --join="$SERVERS" "$@"
