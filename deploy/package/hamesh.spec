# deploy/package/build defines the hamesh_* macros. It has already stripped the binary and compressed the man pages.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global __requires_exclude_from ^/usr/share/doc/

Name:           hamesh
Version:        %{hamesh_version}
Release:        1
Summary:        Failover for virtual IPs and load balancers, without split brain
License:        MIT OR Apache-2.0
Requires:       systemd
Requires(post): systemd
Requires(preun): systemd

%description
hamesh keeps virtual IP addresses and IPVS load balancing available when a
machine fails. It uses standard VRRP and reads keepalived.conf.

A node serves an address only while it holds a lease from the cluster.
The kernel blocks the address when the lease ends, so even a frozen node
stops answering before another one takes over.

%install
mkdir -p %{buildroot}
cp -a %{hamesh_files}/. %{buildroot}
install -D -m 644 -t %{buildroot}/usr/lib/systemd/system %{hamesh_repository}/deploy/*.service
install -D -m 644 %{hamesh_repository}/deploy/package/sysusers.conf %{buildroot}/usr/lib/sysusers.d/hamesh.conf
install -D -m 644 -t %{buildroot}/usr/share/licenses/hamesh %{hamesh_repository}/LICENSE

# The scriptlets use no systemd macros, so that the package can be built on any distribution.
%post
systemd-sysusers hamesh.conf
/usr/libexec/hamesh/restart-in-place || :

%preun
if [ "$1" = 0 ]; then
    /usr/libexec/hamesh/decommission || :
    systemctl --quiet --no-reload disable hamesh.service || :
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%files
%license /usr/share/licenses/hamesh
%doc /usr/share/doc/hamesh
%dir /etc/hamesh
%config(noreplace) /etc/needrestart/conf.d/hamesh.conf
/usr/bin/hamesh
/usr/lib/systemd/system/*.service
/usr/lib/sysusers.d/hamesh.conf
/usr/libexec/hamesh
/usr/share/hamesh
/usr/share/man/man*/*
/usr/share/bash-completion/completions/hamesh
/usr/share/fish/vendor_completions.d/hamesh.fish
/usr/share/zsh/site-functions/_hamesh
