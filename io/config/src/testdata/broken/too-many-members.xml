<hazelcast>
  <network><join>
    <tcp-ip enabled="true">
      <members>10.0.0.*,10.0.1.*,10.0.2.*,10.0.3.*,10.0.4.*,10.0.5.*</members>
    </tcp-ip>
  </join></network>
</hazelcast>
