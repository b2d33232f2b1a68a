<?xml version="1.0" encoding="UTF-8"?>
<!-- What OrientDB 3.x ships: as 2.2, with Hazelcast 3.12's schema and a kubernetes block. -->
<hazelcast
		xsi:schemaLocation="http://www.hazelcast.com/schema/config hazelcast-config-3.12.xsd"
		xmlns="http://www.hazelcast.com/schema/config" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance">
	<group>
		<name>orientdb</name>
		<password>orientdb</password>
	</group>
	<network>
		<port auto-increment="true">2434</port>
		<join>
			<multicast enabled="true">
				<multicast-group>235.1.1.1</multicast-group>
				<multicast-port>2434</multicast-port>
			</multicast>
			<kubernetes enabled="false">
				<pod-label-name>orientdb-cluster-member</pod-label-name>
				<pod-label-value>true</pod-label-value>
				<service-port>2434</service-port>
			</kubernetes>
		</join>
	</network>
	<executor-service>
		<pool-size>16</pool-size>
	</executor-service>
</hazelcast>
